//! The keys of the simulated strong keyspaces, grouped by how they are used.
//!
//! The keys of the journal keyspace end in `@journal`. Keys are thus unique across keyspaces, and
//! the checkers need not distinguish keyspaces.

use coterie_core::types::Key;
use coterie_test_support::rng::SimRng;

use super::KEYSPACE;
use super::keyspaces::JOURNAL;

/// The number of keys of each kind in the simulated workload of a strong keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeyCounts {
    /// The number of keys used as registers, which clients put, delete and compare-and-set.
    pub(crate) registers: usize,
    /// The number of keys used as lists, which clients append to.
    pub(crate) lists: usize,
    /// The number of key pairs. The two keys of a pair share a hash tag and are always written
    /// together.
    pub(crate) pairs: usize,
    /// Whether the workload also uses a counter key and a set key, and gives some register writes a
    /// TTL.
    pub(crate) has_extra_types: bool,
    /// The number of lease keys, which clients acquire with a short TTL, like locks. A nonzero
    /// value also turns on an unrelated feature: transactions that append several list elements at
    /// once.
    pub(crate) leases: usize,
    /// Whether the run has the journal keyspace. It then stores every second register, list and
    /// lease, and an additional pair of keys that have no hash tag.
    pub(crate) has_journal: bool,
}

/// The key or keys that one command accesses.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CommandTarget {
    Register(Key),
    List(Key),
    Pair(Key, Key),
    Counter(Key),
    Set(Key),
    Lease(Key),
}

impl KeyCounts {
    pub(crate) fn random(rng: &mut SimRng) -> KeyCounts {
        // Draw this choice from a forked RNG, so that it consumes no numbers from the main RNG and
        // existing seeds keep producing the same runs.
        let has_extra_types = rng.fork("kinds of values").chance(500);
        let mut up_to = |max| usize::try_from(rng.between(1, max)).expect("few keys");
        KeyCounts {
            registers: up_to(4),
            lists: up_to(3),
            pairs: up_to(2),
            has_extra_types,
            leases: 0,
            has_journal: false,
        }
    }

    /// Returns every key or key pair that the workload's commands can access.
    pub(crate) fn all_command_targets(self) -> Vec<CommandTarget> {
        let registers = self.numbered_keys("register", self.registers).map(CommandTarget::Register);
        let lists = self.numbered_keys("list", self.lists).map(CommandTarget::List);
        let untagged = (key_in(JOURNAL, "pair-left"), key_in(JOURNAL, "pair-right"));
        let pairs = (0..self.pairs).map(key_pair).chain(self.has_journal.then_some(untagged));
        let pairs = pairs.map(|(left, right)| CommandTarget::Pair(left, right));
        let extra =
            [CommandTarget::Counter(Key::from("number")), CommandTarget::Set(Key::from("set"))];
        let extra = extra.into_iter().filter(|_| self.has_extra_types);
        let leases = self.numbered_keys("lease", self.leases).map(CommandTarget::Lease);
        registers.chain(lists).chain(pairs).chain(extra).chain(leases).collect()
    }

    fn numbered_keys(self, kind: &'static str, count: usize) -> impl Iterator<Item = Key> {
        (0..count).map(move |number| {
            let keyspace = if self.has_journal && number % 2 == 1 { JOURNAL } else { KEYSPACE };
            key_in(keyspace, &format!("{kind}-{number}"))
        })
    }
}

/// Returns a key for which [`keyspace_of`] returns `keyspace`.
pub(crate) fn key_in(keyspace: &str, name: &str) -> Key {
    Key::from(if keyspace == JOURNAL { format!("{name}@{JOURNAL}") } else { name.to_owned() })
}

/// Returns the name of the strong keyspace that a key of the workload belongs to.
pub(crate) fn keyspace_of(key: &Key) -> &'static str {
    if key.0.ends_with(JOURNAL.as_bytes()) { JOURNAL } else { KEYSPACE }
}

/// Returns the name that the two keys of a pair have in common, or `None` for other keys.
pub(crate) fn pair_name(key: &Key) -> Option<String> {
    let text = String::from_utf8_lossy(key.as_bytes());
    let (name, _) = text.split_once("-left").or_else(|| text.split_once("-right"))?;
    Some(name.to_owned())
}

fn key_pair(number: usize) -> (Key, Key) {
    (Key::from(format!("{{pair-{number}}}-left")), Key::from(format!("{{pair-{number}}}-right")))
}

/// Returns whether `key` is the workload's counter key or its set key.
pub(crate) fn is_counter_or_set(key: &Key) -> bool {
    [&b"number"[..], b"set"].contains(&key.as_bytes())
}

/// Returns whether `key` is a list.
pub(crate) fn is_list_key(key: &Key) -> bool {
    key.0.starts_with(b"list-")
}

impl CommandTarget {
    /// Returns the keys of this target.
    pub(crate) fn keys(&self) -> Vec<&Key> {
        match self {
            CommandTarget::Register(key)
            | CommandTarget::List(key)
            | CommandTarget::Counter(key)
            | CommandTarget::Set(key)
            | CommandTarget::Lease(key) => vec![key],
            CommandTarget::Pair(left, right) => vec![left, right],
        }
    }
}
