//! Checks what users can rely on in all short histories of one key on three replicas.
//!
//! The checks know only the requests, their replies, and which requests each replica had received.
//! Every write adds an *item* that identifies it, so requests and items are both sets of bits.
//! [`equivalence`] covers the requests that do not fit this scheme, such as overwriting a field.

mod equivalence;

use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use proptest::array::uniform7;
use proptest::prelude::*;
use proptest::sample::{Index, select};

use crate::planted::PlantedBug;
use crate::types::{Expiry, MergeStrategy, Timestamp};
use crate::version::content::CrdtContent;
use crate::version::dvv::{CrdtRow, NEVER};
use crate::version::fields::FieldAction;
use crate::version::merging::apply_backup_row;
use crate::version::tests::{operations, owner_at};
use crate::version::update::{CrdtChange, OwnerState, RowUpdate};

const REPLICAS: usize = 3;
const MAX_REQUESTS: usize = 4;

/// A history can pause once. Short TTLs end during the pause, and long ones after the history.
const PAUSE_MS: u64 = 100;
const SHORT: u64 = 50;
const LONG: u64 = 1_000;
const FOREVER: u64 = NEVER.0;

const ACTIONS: [Action; 10] = [
    Action::Add(None),
    Action::Add(Some(SHORT)),
    Action::Add(Some(LONG)),
    Action::Put(FOREVER),
    Action::Put(SHORT),
    Action::Delete,
    Action::Remove,
    Action::Expire(SHORT),
    Action::Expire(LONG),
    Action::Expire(FOREVER),
];

type Bits = u8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Counter,
    Set,
    Siblings,
}

/// A request and its TTL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    /// An increment, a new element, or a put of a sibling without a context.
    Add(Option<u64>),
    Put(u64),
    Delete,
    /// Removes the oldest element of a set, even if the set has expired.
    Remove,
    Expire(u64),
}

/// The reply to a read. A missing key has no items, and the expiry 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Read {
    items: Bits,
    expiry: u64,
}

#[derive(Clone, Copy, Debug)]
struct Request {
    id: Bits,
    action: Action,
    owner: usize,
    at_ms: u64,
    /// The expiry that the request asked for.
    expiry: Option<u64>,
    /// The requests that the owner had received.
    seen: Bits,
    /// The items that the request deleted or replaced.
    removed: Bits,
    before: Read,
    after: Read,
    /// The items of the key afterward, including the concurrent puts that the last one hides and
    /// the element that the request removed.
    key: Bits,
}

/// The state of a replica that has received some requests.
#[derive(Clone, Default)]
struct View {
    row: CrdtRow,
    known: Bits,
}

#[derive(Clone)]
struct History {
    kind: Kind,
    max_requests: usize,
    requests: Vec<Request>,
    /// Every state that some order of delivery produces. The last one has all requests.
    views: Vec<Rc<View>>,
    /// Every state from before the key was reaped.
    backups: Vec<Rc<View>>,
    /// The row of the owner that applied the latest request.
    latest: Rc<CrdtRow>,
    now_ms: u64,
    floor: Timestamp,
}

impl Request {
    fn follows(&self, other: &Request) -> bool {
        self.seen & other.id != 0
    }

    fn is_put(&self) -> bool {
        matches!(self.action, Action::Put(_))
    }
}

impl History {
    fn merge(&self) -> MergeStrategy {
        if self.kind == Kind::Siblings { MergeStrategy::Siblings } else { MergeStrategy::Record }
    }

    fn read(&self, row: &CrdtRow, now_ms: u64) -> Read {
        let content = CrdtContent::from_row(row, self.merge(), now_ms);
        let Some(value) = content.value else { return Read::default() };
        let values = if content.siblings.is_empty() { vec![value] } else { content.siblings };
        Read { items: items_in(&values), expiry: content.expires_at.unwrap_or(NEVER).0 }
    }

    /// Checks every continuation of the history.
    fn explore(&self) -> Result<(), String> {
        if self.requests.len() == self.max_requests {
            return Ok(());
        }
        if self.now_ms < PAUSE_MS && !self.requests.is_empty() {
            let paused = History { now_ms: PAUSE_MS, ..self.clone() };
            paused.explore()?;
            paused.after_reaping().explore()?;
        }
        for view in &self.views {
            for action in ACTIONS {
                if let Some(next) = self.after_request(view, action) {
                    next.check()?;
                    next.explore()?;
                }
            }
        }
        Ok(())
    }

    /// Delivers everything and raises the floor. Each replica may then drop an absent key.
    fn after_reaping(&self) -> History {
        let all = &self.views[self.views.len() - 1];
        let mut next = History { views: vec![Rc::clone(all)], ..self.clone() };
        next.floor = Timestamp::from_wall_ms(self.now_ms);
        if all.row.to_record().is_some_and(|record| record.is_expired(self.now_ms)) {
            next.views.insert(0, Rc::new(View { row: CrdtRow::default(), known: all.known }));
            next.backups.clone_from(&self.views);
        }
        next
    }

    /// Returns `None` if no replica can have this view, or if the request would have no effect or
    /// change the key's type.
    fn after_request(&self, view: &View, action: Action) -> Option<History> {
        let has_own_requests = |owner: &usize| {
            self.requests.iter().all(|it| it.owner != *owner || view.known & it.id != 0)
        };
        let owner = (0..REPLICAS).find(has_own_requests)?;
        let id: Bits = 1 << self.requests.len();
        let item = Bytes::from(id.to_string());
        let at_ms = self.now_ms + 1;
        let before = self.read(&view.row, at_ms);
        let removable = if before.items == 0 { self.read(&view.row, 0) } else { before };
        let oldest = removable.items & removable.items.wrapping_neg();
        let (mut update, ttl) = match (action, self.kind) {
            (Action::Put(_), Kind::Set) | (Action::Remove, Kind::Counter | Kind::Siblings) => {
                return None;
            }
            (Action::Expire(_), _) if before.items == 0 => return None,
            (Action::Remove, _) if oldest == 0 => return None,
            (Action::Delete, _) if view.known == 0 => return None,
            (Action::Add(ttl), Kind::Counter) => {
                (operations([("", FieldAction::Increment(id.into()))]), ttl)
            }
            (Action::Add(ttl), Kind::Set) => {
                (operations([("", FieldAction::AddElements(BTreeSet::from([item])))]), ttl)
            }
            (Action::Add(ttl), _) => (RowUpdate::new(CrdtChange::Put(item)), ttl.or(Some(FOREVER))),
            (Action::Put(ttl), _) => (RowUpdate::new(CrdtChange::Put(item)), Some(ttl)),
            (Action::Delete, _) => (RowUpdate::new(CrdtChange::Delete), None),
            (Action::Remove, _) => {
                let elements = BTreeSet::from([Bytes::from(oldest.to_string())]);
                (operations([("", FieldAction::RemoveElements(elements))]), None)
            }
            (Action::Expire(ttl), _) => (RowUpdate::new(CrdtChange::Expire), Some(ttl)),
        };
        let removed = match action {
            Action::Put(_) if self.kind == Kind::Siblings => before.items,
            Action::Put(_) | Action::Delete => view.known,
            Action::Remove => oldest,
            Action::Add(_) | Action::Expire(_) => 0,
        };
        let expiry = ttl.map(|ttl| ttl.saturating_add(at_ms));
        update.expiry = expiry.map(Expiry);
        if self.kind == Kind::Siblings && matches!(action, Action::Put(_) | Action::Delete) {
            update.context = Some(view.row.context());
        }
        let state = owner_at(owner as u64, at_ms);
        let state = OwnerState { merge: self.merge(), floor: self.floor, ..state };
        let applied = update.apply(view.row.to_record().as_ref(), state).expect("a valid update");
        let row = CrdtRow::from_record(&applied.record).expect("the row decodes");
        let after = self.read(&row, at_ms);
        let seen = view.known;
        let values = CrdtContent::from_row(&view.row, MergeStrategy::Siblings, at_ms).siblings;
        let key = match action {
            Action::Remove if after.items != 0 => before.items,
            _ => after.items | (items_in(&values) & !removed),
        };

        let mut next = History { now_ms: at_ms, ..self.clone() };
        next.requests.push(Request {
            id,
            action,
            owner,
            at_ms,
            expiry,
            seen,
            removed,
            before,
            after,
            key,
        });
        // Only the last view is checked, and the others serve further requests.
        let skipped =
            if next.requests.len() == self.max_requests { self.views.len() - 1 } else { 0 };
        for other in self.views[skipped..].iter().filter(|other| other.known & seen == seen) {
            next.views
                .push(Rc::new(View { row: other.row.merged_with(&row), known: other.known | id }));
        }
        next.latest = Rc::new(row);
        Some(next)
    }

    /// Checks the view that has all requests. Any other is the last view of a shorter history.
    fn check(&self) -> Result<(), String> {
        let view = &self.views[self.views.len() - 1];
        let known: Vec<&Request> = self.requests.iter().collect();
        let read = self.read(&view.row, self.now_ms);
        let properties = [
            ("acts as on one node", self.acts_as_on_one_node(known[known.len() - 1])),
            ("reads the same until its expiry", self.is_stable(&view.row, read)),
            ("removed items stay removed", known.iter().all(|it| it.removed & read.items == 0)),
            ("keeps its TTL", keeps_its_ttl(&known, read)),
            ("expired items stay expired", has_no_expired_items(&known, read)),
            ("only an extension undoes an expiry", self.respects_seen_expiries(&known, read)),
            ("items last as promised", self.items_last_as_promised(&known, read)),
            ("a restore leaves a successor alone", self.ignores_restores(&self.latest)),
        ];
        if let Some((name, _)) = properties.iter().find(|(_, holds)| !holds) {
            let history: Vec<String> = known.iter().map(|it| format!("{it:?}")).collect();
            return Err(format!("{name}: {:?} {read:?}\n{}", self.kind, history.join("\n")));
        }
        Ok(())
    }

    /// A request changes what its owner read before it exactly as a single node would.
    fn acts_as_on_one_node(&self, request: &Request) -> bool {
        let Request { id, before, .. } = *request;
        let kept = if before.items == 0 { FOREVER } else { before.expiry };
        let expiry = request.expiry.unwrap_or(kept);
        let expected = match request.action {
            Action::Add(_) if self.kind == Kind::Siblings => {
                Read { items: before.items | id, expiry: expiry.max(before.expiry) }
            }
            Action::Add(_) => Read { items: before.items | id, expiry },
            Action::Put(_) => Read { items: id, expiry },
            Action::Remove if before.items & !request.removed != 0 => {
                Read { items: before.items & !request.removed, expiry }
            }
            Action::Delete | Action::Remove => Read::default(),
            Action::Expire(_) => Read { expiry, ..before },
        };
        request.after == expected
    }

    fn is_stable(&self, row: &CrdtRow, read: Read) -> bool {
        read.items == 0
            || (self.read(row, read.expiry - 1) == read && self.read(row, read.expiry).items == 0)
    }

    /// Once a request has found a record missing, the earlier items return only if a request that it
    /// had not received has found the record. A concurrent creation is not enough.
    fn respects_seen_expiries(&self, known: &[&Request], read: Read) -> bool {
        let may_be_extended = |request: &Request| {
            known.iter().any(|other| !request.follows(other) && other.before.items != 0)
        };
        self.kind == Kind::Siblings
            || known
                .iter()
                .all(|it| it.before.items != 0 || it.seen & read.items == 0 || may_be_extended(it))
    }

    /// An item lasts until the expiry in the reply to its write or to an extension, unless it is
    /// removed or a client asks for a shorter TTL that takes precedence.
    fn items_last_as_promised(&self, known: &[&Request], read: Read) -> bool {
        let removed = known.iter().fold(0, |all, request| all | request.removed);
        let is_deleted = |request: &Request| request.key & deleted_items(known) != 0;
        let puts = known.iter().filter(|it| it.is_put()).fold(0, |all, put| all | put.id);
        known.iter().all(|promise| {
            let mut items = promise.after.items & !removed;
            // A put of a sibling does not change the TTLs of the others.
            if self.kind == Kind::Siblings && matches!(promise.action, Action::Add(_)) {
                items &= promise.id;
            }
            // Of the concurrent puts of a record, only the last is visible.
            if self.kind == Kind::Counter && puts != 0 {
                items &= !puts | (1 << puts.ilog2());
            }
            let takes_precedence = |other: &&&Request| {
                let is_requested = promise.expiry == Some(promise.after.expiry);
                let is_concurrent = !promise.follows(other);
                let is_other_key = other.key & promise.key == 0;
                let is_predecessor = is_other_key
                    && other.key & !other.id & promise.seen & deleted_items(known) != 0
                    && other.key & !other.id & !removed == 0;
                is_deleted(promise)
                    || other.follows(promise)
                    || (is_concurrent && !is_requested && !is_predecessor)
            };
            let shortened = known.iter().filter(takes_precedence).filter_map(|it| it.expiry);
            let until = shortened.fold(promise.after.expiry, u64::min);
            items == 0
                || until <= self.now_ms
                || (read.items & items == items && read.expiry >= until)
        })
    }

    fn ignores_restores(&self, row: &CrdtRow) -> bool {
        let backups = self.backups.iter().filter_map(|backup| backup.row.to_record());
        let apply = |backup| apply_backup_row(self.merge(), row.to_record(), backup, None);
        backups.filter_map(apply).all(|restored| {
            let restored = CrdtRow::from_record(&restored).expect("the row decodes");
            self.read(&restored, self.now_ms) == self.read(row, self.now_ms)
        })
    }
}

fn items_in(values: &[Bytes]) -> Bits {
    let numbers = values.iter().flat_map(|value| value.split(|byte| !byte.is_ascii_digit()));
    numbers.filter_map(|digits| str::from_utf8(digits).ok()?.parse::<Bits>().ok()).sum()
}

/// Returns the removed items, except for the elements whose removal did not end the key.
fn deleted_items(known: &[&Request]) -> Bits {
    let ends_key = |request: &Request| request.before.items != 0 && request.after.items == 0;
    let deletes = known.iter().filter(|it| it.action != Action::Remove || ends_key(it));
    deletes.fold(0, |all, request| all | request.removed)
}

/// A key has no TTL only if a client asked for that, or if it was created without one and no
/// request has given it one since.
fn keeps_its_ttl(known: &[&Request], read: Read) -> bool {
    let removed = known.iter().fold(0, |all, request| all | request.removed);
    let is_cause = |cause: &&Request| {
        let overrides = |other: &&Request| {
            let is_in_force = other.key & removed == 0 && other.key & read.items != 0;
            let is_finite = other.expiry.is_some() && other.after.expiry != FOREVER;
            is_finite && is_in_force && (other.follows(cause) || cause.expiry.is_none())
        };
        let shares_key =
            |write: &&Request| write.id & write.key & !removed != 0 && write.key & cause.key != 0;
        cause.after.expiry == FOREVER
            && (cause.key & !deleted_items(known) != 0
                || (cause.expiry.is_some() && known.iter().any(shares_key)))
            && !known.iter().any(overrides)
    };
    read.expiry != FOREVER || known.iter().any(is_cause)
}

/// An item outlasts the expiry in the reply to its write only through a chain of requests, each of
/// which either found the item or preceded its expiry.
fn has_no_expired_items(known: &[&Request], read: Read) -> bool {
    known.iter().filter(|write| read.items & write.id != 0).all(|write| {
        let mut latest = write.after.expiry;
        let mut items = write.key;
        let others = known.iter().filter(|other| !write.follows(other));
        for other in others.cycle().take(MAX_REQUESTS * MAX_REQUESTS) {
            if other.at_ms < latest || other.key & !other.id & items != 0 {
                latest = latest.max(other.after.expiry);
                items |= other.key;
            }
        }
        read.expiry <= latest
    })
}

fn empty_history(kind: Kind, max_requests: usize) -> History {
    History {
        kind,
        max_requests,
        requests: Vec::new(),
        views: vec![Rc::default()],
        backups: Vec::new(),
        latest: Rc::default(),
        now_ms: 0,
        floor: Timestamp(0),
    }
}

fn check_all_histories(kind: Kind) -> Result<(), String> {
    empty_history(kind, MAX_REQUESTS).explore()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(20_000))]

    #[test]
    #[ignore = "slow; run by cargo xtask ci"]
    fn requests_in_longer_histories_act_as_on_one_node(
        kind in select(&[Kind::Counter, Kind::Set, Kind::Siblings]),
        steps in uniform7((any::<Index>(), select(&ACTIONS))),
        pause in 1..12_usize,
    ) {
        let mut history = empty_history(kind, Bits::BITS as usize);
        for (number, (view, action)) in steps.into_iter().enumerate() {
            if number == pause {
                history.now_ms = PAUSE_MS;
            }
            let view = &history.views[view.index(history.views.len())];
            history = history.after_request(view, action).unwrap_or(history);
        }
        let all = &history.views[history.views.len() - 1];
        for next in ACTIONS.into_iter().filter_map(|action| history.after_request(all, action)) {
            let requests = &next.requests;
            prop_assert!(requests.iter().all(|it| next.acts_as_on_one_node(it)), "{requests:?}");
        }
    }
}

#[test]
#[ignore = "slow without optimization; run by cargo xtask ci"]
fn counters_behave_as_users_expect() {
    check_all_histories(Kind::Counter).unwrap_or_else(|violation| panic!("{violation}"));
}

#[test]
#[ignore = "slow without optimization; run by cargo xtask ci"]
fn sets_behave_as_users_expect() {
    check_all_histories(Kind::Set).unwrap_or_else(|violation| panic!("{violation}"));
}

#[test]
#[ignore = "slow without optimization; run by cargo xtask ci"]
fn siblings_behave_as_users_expect() {
    check_all_histories(Kind::Siblings).unwrap_or_else(|violation| panic!("{violation}"));
}

#[test]
#[cfg(debug_assertions)]
fn planted_bugs_are_detected() {
    for bug in [
        PlantedBug::ExpiredKeyJoinsSuccessor,
        PlantedBug::ExpiredWindowsAddUp,
        PlantedBug::DeletedTtlAppliesToSuccessor,
        PlantedBug::ExpiredContentRemovedAtOnce,
        PlantedBug::TtlNotInherited,
        PlantedBug::RestoreMergesWithSuccessor,
    ] {
        PlantedBug::set(Some(bug));
        let result = check_all_histories(Kind::Set);
        PlantedBug::set(None);
        assert!(result.is_err(), "{bug:?}");
    }
}
