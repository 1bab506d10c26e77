//! A command that replaces a keyspace takes effect at one moment, or not at all.
//!
//! Each request up to that moment uses the old keyspace, which ends up in the trash. Each later one
//! uses a keyspace with the contents that the command promises. A request that spans the moment uses
//! one of the two. The check searches for a moment that explains all replies for all keys.
//!
//! Every write adds a unique *item* to its key, so a value is a set of items. The requests for one
//! key do not overlap, and use majorities. As in a regular register, only writes narrow down what a
//! key may contain.

use std::fmt;
use std::ops::Range;

use crate::invariants::keys_survive_operations::Tick;

pub(crate) const NAME: &str = "swaps_match_their_commands";

/// A set of items, as bits.
pub(crate) type Items = u128;

/// Stands for a value that no sequence of writes produces, such as a doubled increment.
pub(crate) const IMPOSSIBLE: Items = 1 << 127;

/// What a request does to a key, or finds in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    Read(Items),
    Add(Items),
    /// Replaces all items.
    Put(Items),
    Remove(Items),
    Delete,
    /// Sets a TTL. The call ends once it has elapsed.
    Expire,
}

/// A request that had an effect, or may have had one.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub(crate) effect: Effect,
    pub(crate) is_acknowledged: bool,
    pub(crate) period: Range<Tick>,
}

/// The values that a key may have.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Bounds {
    required: Items,
    allowed: Items,
    /// Whether the key has at least one item.
    exists: bool,
    /// The items of unacknowledged writes that later writes may not have seen, and so keep.
    hidden: Items,
    /// Whether a replica may have a TTL that later writes have not seen.
    may_expire: bool,
}

impl Bounds {
    fn allows(self, found: Items) -> bool {
        found & self.required == self.required
            && found & !self.allowed == 0
            && (found != 0 || !self.exists)
    }

    /// Returns the bounds of a key that is within either `self` or `other`.
    fn or(self, other: Bounds) -> Bounds {
        Bounds {
            required: self.required & other.required,
            allowed: self.allowed | other.allowed,
            exists: self.exists && other.exists,
            hidden: self.hidden | other.hidden,
            may_expire: self.may_expire || other.may_expire,
        }
    }

    /// Returns the bounds of the key if it exists, and otherwise those of `fallback`.
    fn or_if_absent(self, fallback: Bounds) -> Bounds {
        match self {
            Bounds { exists: true, .. } => self,
            Bounds { allowed: 0, .. } => fallback,
            _ => Bounds { exists: fallback.exists && !self.may_expire, ..self.or(fallback) },
        }
    }

    /// Returns the bounds after `call`, or `None` if it has read an impossible value. `merges` is
    /// whether the keyspace keeps concurrent writes.
    fn after(self, call: &Call, merges: bool) -> Option<Bounds> {
        let Bounds { required, allowed, hidden, .. } = self;
        let with = |required: Items, allowed: Items| {
            let required = if self.may_expire { 0 } else { required };
            Bounds { required, allowed: allowed | hidden, exists: required != 0, ..self }
        };
        let applied = match call.effect {
            Effect::Read(found) => return self.allows(found).then_some(self),
            Effect::Add(item) => with(required | item, allowed | item),
            Effect::Put(item) => with(item, item),
            Effect::Remove(item) => with(required & !item, allowed & !item),
            // A hidden write can keep the key alive.
            Effect::Expire if merges && (hidden != 0 || !call.is_acknowledged) => {
                Bounds { may_expire: true, ..with(0, allowed) }
            }
            Effect::Delete | Effect::Expire => with(0, 0),
        };
        if call.is_acknowledged {
            return Some(applied);
        }
        let hidden = if merges { hidden | (applied.allowed & !allowed) } else { 0 };
        Some(Bounds { hidden, ..self.or(applied) })
    }

    fn after_all(self, calls: &[Call], merges: bool) -> Option<Bounds> {
        calls.iter().try_fold(self, |bounds, call| bounds.after(call, merges))
    }
}

impl fmt::Debug for Bounds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Bounds { required, allowed, exists, .. } = self;
        write!(f, "required {required:#x}, allowed {allowed:#x}, exists: {exists}")
    }
}

/// The bounds of every key of a keyspace or a backup.
pub(crate) type Contents = Vec<Bounds>;

/// What a command promises to put under the name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Promise {
    /// Exactly the source, which is a backup or a keyspace from the trash.
    Source,
    /// The source's value for each of its keys, and the other current keys.
    SourceOverCurrent,
    /// The current keys, and the other keys of the source.
    CurrentOverSource,
    Current,
}

impl Promise {
    fn apply(self, current: Bounds, source: Bounds) -> Bounds {
        // A copy has a hidden item on a majority of its replicas, or on none.
        let copied = Bounds { hidden: 0, ..current };
        match self {
            Promise::Source => source,
            Promise::SourceOverCurrent => source.or_if_absent(copied),
            Promise::CurrentOverSource => copied.or_if_absent(source),
            Promise::Current => copied,
        }
    }
}

/// A command that has replaced the keyspace.
pub(crate) struct Replacement {
    pub(crate) promise: Promise,
    pub(crate) source: Contents,
    pub(crate) period: Range<Tick>,
    /// The items of each key in the keyspace that the command has moved to the trash.
    pub(crate) trashed: Vec<Items>,
    /// Whether some replicas of that keyspace may not have been sealed. They can then store a write
    /// that is too late to be acknowledged.
    pub(crate) skips_replicas: bool,
}

/// The requests for all keys of a keyspace, during at most one command.
pub(crate) struct Round {
    /// Whether the keyspace keeps concurrent writes.
    pub(crate) merges: bool,
    pub(crate) initial: Contents,
    pub(crate) calls: Vec<Vec<Call>>,
}

/// The contents of the keyspace after a round, and of the one that it has moved to the trash.
#[derive(Clone, Debug)]
pub(crate) struct Ending<T = Contents> {
    pub(crate) current: T,
    pub(crate) trashed: T,
}

impl Ending<Bounds> {
    fn or(self, other: Self) -> Self {
        Ending { current: self.current.or(other.current), trashed: self.trashed.or(other.trashed) }
    }
}

impl Round {
    /// Returns what a backup that was taken during `period` may contain.
    pub(crate) fn contents_during(&self, period: &Range<Tick>) -> Contents {
        let bounds_of = |(initial, calls): (&Bounds, &Vec<Call>)| {
            let mut current = *initial;
            let mut copy = current;
            for call in calls.iter().filter(|call| call.period.start < period.end) {
                current = current.after(call, self.merges).unwrap_or(current);
                copy = if call.period.end < period.start { current } else { copy.or(current) };
            }
            Bounds { hidden: 0, ..copy }
        };
        self.initial.iter().zip(&self.calls).map(bounds_of).collect()
    }

    /// Checks the replies, and returns what the keyspaces may contain afterward.
    pub(crate) fn check(&self, replacement: Option<&Replacement>) -> Result<Ending, String> {
        let keys = 0..self.initial.len();
        let period = replacement.map_or(0..0, |command| command.period.clone());
        // A later moment can explain more only if another call has started.
        let starts = self.calls.iter().flatten().map(|call| call.period.start);
        let moments = starts.filter(|start| period.contains(start)).chain([period.start]);
        let mut endings: Option<Vec<Ending<Bounds>>> = None;
        let mut fewest_unexplained = Vec::from_iter(keys.clone());
        for moment in moments {
            let replayed =
                Vec::from_iter(keys.clone().map(|it| self.replay(it, replacement, moment)));
            let unexplained = Vec::from_iter(keys.clone().filter(|key| replayed[*key].is_none()));
            if unexplained.is_empty() {
                let found = Vec::from_iter(replayed.into_iter().flatten());
                let earlier = endings.unwrap_or_else(|| found.clone());
                endings = Some(earlier.into_iter().zip(found).map(|(a, b)| a.or(b)).collect());
            } else if unexplained.len() < fewest_unexplained.len() {
                fewest_unexplained = unexplained;
            }
        }
        let endings = endings.ok_or_else(|| self.describe(fewest_unexplained[0], replacement))?;
        let current = endings.iter().map(|ending| ending.current).collect();
        Ok(Ending { current, trashed: endings.iter().map(|ending| ending.trashed).collect() })
    }

    /// Applies the calls of one key, with the swap right after `moment`. Returns `None` if that cannot
    /// explain the replies.
    fn replay(
        &self,
        key: usize,
        replacement: Option<&Replacement>,
        moment: Tick,
    ) -> Option<Ending<Bounds>> {
        let calls = &self.calls[key];
        let Some(command) = replacement else {
            let current = self.initial[key].after_all(calls, self.merges)?;
            return Some(Ending { current, trashed: Bounds::default() });
        };
        let ended = calls.partition_point(|call| call.period.end <= moment);
        let started = calls.partition_point(|call| call.period.start <= moment);
        let ending = |split: usize| {
            let mut trashed = self.initial[key].after_all(&calls[..split], self.merges)?;
            let mut new = command.promise.apply(trashed, command.source[key]);
            // A key that has expired during the command may have been copied before that.
            let last_write =
                calls[..split].iter().rfind(|it| !matches!(it.effect, Effect::Read(_)));
            if command.promise == Promise::CurrentOverSource
                && last_write.is_some_and(|write| {
                    write.effect == Effect::Expire && command.period.start < write.period.end
                })
            {
                new = new.or(trashed);
            }
            for (index, call) in calls.iter().enumerate().skip(split) {
                // A TTL that was copied along with its key elapses in both keyspaces.
                let is_copied_ttl = index < started && call.effect == Effect::Expire;
                if is_copied_ttl || (command.skips_replicas && !call.is_acknowledged) {
                    let call = Call { is_acknowledged: false, ..call.clone() };
                    trashed = trashed.after(&call, self.merges)?;
                }
            }
            let current = new.after_all(&calls[split..], self.merges)?;
            trashed.allows(command.trashed[key]).then_some(Ending { current, trashed })
        };
        (ended..=started).filter_map(ending).reduce(Ending::or)
    }

    fn describe(&self, key: usize, replacement: Option<&Replacement>) -> String {
        let call = |Call { effect, is_acknowledged, period }: &Call| {
            format!("{period:?} {effect:x?}{}", if *is_acknowledged { "" } else { "?" })
        };
        let calls = Vec::from_iter(self.calls[key].iter().map(call)).join(", ");
        let command = replacement.map_or("no swap".to_owned(), |it| {
            let Replacement { promise, period, source, trashed, .. } = it;
            format!("{period:?} {promise:?} from ({:?}), trash {:#x}", source[key], trashed[key])
        });
        format!("k{key} starts as ({:?}); {command}; calls: {calls}", self.initial[key])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: Items = 1;
    const BACKED_UP: Items = 2;
    const NEW: Items = 4;

    /// Checks calls that follow each other during a command, for two keys that start as [`OLD`].
    fn passes(promise: Promise, calls: &[(usize, Effect)], trashed: [Items; 2]) -> bool {
        let exactly =
            |item| Bounds { required: item, allowed: item, exists: true, ..Bounds::default() };
        let initial = vec![exactly(OLD); 2];
        let mut round = Round { merges: false, initial, calls: vec![Vec::new(); 2] };
        for ((key, effect), start) in calls.iter().copied().zip((2..).step_by(2)) {
            round.calls[key].push(Call { effect, is_acknowledged: true, period: start..start + 1 });
        }
        let source = vec![exactly(BACKED_UP); 2];
        let command = Replacement {
            promise,
            source,
            period: 1..100,
            trashed: trashed.into(),
            skips_replicas: false,
        };
        round.check(Some(&command)).is_ok()
    }

    #[test]
    fn old_keyspace_must_not_be_read_after_the_new_one() {
        let [old, new] = [(0, Effect::Read(OLD)), (1, Effect::Read(BACKED_UP))];
        assert!(passes(Promise::Source, &[old, new], [OLD; 2]));
        assert!(!passes(Promise::Source, &[new, old], [OLD; 2]));
        assert!(!passes(Promise::Source, &[old, (1, Effect::Read(0))], [OLD; 2]));
    }

    #[test]
    fn write_is_either_in_the_trash_or_in_the_new_keyspace() {
        let passes_with = |found, trashed| {
            let calls = [(0, Effect::Add(NEW)), (0, Effect::Read(found))];
            passes(Promise::Source, &calls, [trashed, OLD])
        };
        assert!(passes_with(BACKED_UP, OLD | NEW) && passes_with(BACKED_UP | NEW, OLD));
        assert!(!passes_with(BACKED_UP, OLD) && !passes_with(BACKED_UP | NEW, OLD | NEW));
    }

    #[test]
    fn only_a_delete_before_the_swap_is_undone() {
        let calls = [(0, Effect::Delete), (0, Effect::Read(BACKED_UP))];
        assert!(passes(Promise::CurrentOverSource, &calls, [0, OLD]));
        assert!(!passes(Promise::CurrentOverSource, &calls, [OLD, OLD]));
        assert!(!passes(Promise::Current, &calls, [0, OLD]));
    }
}
