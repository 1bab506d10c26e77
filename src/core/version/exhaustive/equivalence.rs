//! Checks, for every operation of the API, that a key is nothing more than what a read returns.
//!
//! Each request is also sent to a key without a past, and must have the same outcome there:
//!
//! * **One request** acts as on a copy of the key that a single client has just written.
//! * **Once all replicas agree that the key is missing,** all further requests, concurrent or not,
//!   act as on a key that never existed.
//!
//! In short histories, an update of a missing key's fields must also have the same result everywhere
//! if its owner has received only a part of that key.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::rc::Rc;

use bytes::Bytes;
use proptest::option::weighted;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::Union;

use super::{FOREVER, PAUSE_MS, REPLICAS, SHORT};
use crate::types::{Expiry, MergeStrategy, Timestamp};
use crate::version::content::{ContentKind, CrdtContent};
use crate::version::dvv::CrdtRow;
use crate::version::fields::{FieldAction, FieldOperation, FieldResult, FieldValue, decode_fields};
use crate::version::tests::owner_at;
use crate::version::update::{CrdtChange, OwnerState, RowUpdate, UpdateError};

/// The length up to which all histories are checked.
const MAX_REQUESTS: usize = 3;
/// The maximum length of random histories, including their pauses.
const MAX_RANDOM_STEPS: usize = 14;
/// A TTL that ends during the second pause after its request.
const MEDIUM: u64 = PAUSE_MS + SHORT;

/// The operations that a history uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Usage {
    Named,
    Bare,
    NamedAndBare,
    Siblings,
}

#[derive(Clone, Debug)]
struct Request {
    change: CrdtChange,
    ttl: Option<u64>,
    /// The keyspace's default TTL, which an operator can change at any time.
    default_ttl: Option<u64>,
    /// The number of the request whose reply had the context that this one sends.
    context_of: Option<usize>,
}

#[derive(Clone, Debug)]
enum Step {
    /// A request to an owner with the view at this index, counted from the last view.
    Send(usize, Request),
    Pause,
    /// Delivers all requests to all replicas.
    Deliver,
    /// Also raises the floor, so that each replica may drop a missing key.
    Reap,
}

/// Whether the key existed, and the results of the operations.
type Reply = Result<(bool, Vec<FieldResult>), UpdateError>;

/// The state of a replica that has received the requests whose bits are set in `known`.
#[derive(Clone, Default)]
struct View {
    row: Rc<CrdtRow>,
    known: u32,
}

/// One key on all replicas.
#[derive(Clone)]
struct ReplicatedKey {
    merge: MergeStrategy,
    /// Every state that some order of delivery produces. The last one has all requests.
    views: Vec<View>,
    /// The owner's state after each successful request.
    written: Vec<View>,
    /// The requests that each replica has applied as their owner.
    owned: [u32; REPLICAS],
    now_ms: u64,
    floor: Timestamp,
}

#[derive(Clone)]
struct History {
    key: ReplicatedKey,
    /// A key that has received only the requests since all replicas agreed that `key` was missing.
    fresh: Option<ReplicatedKey>,
    steps: Vec<Step>,
}

impl Usage {
    fn changes(self) -> Vec<CrdtChange> {
        let on = |field: &'static str, action| {
            CrdtChange::Fields(vec![FieldOperation { field: field.into(), action }])
        };
        let element = |name: &'static str| BTreeSet::from([Bytes::from(name)]);
        let mut changes = vec![CrdtChange::Put("7".into()), CrdtChange::Delete, CrdtChange::Expire];
        if matches!(self, Usage::Named | Usage::NamedAndBare) {
            changes.extend([
                on("a", FieldAction::Set("100".into())),
                on("a", FieldAction::Increment(1)),
                on("a", FieldAction::Remove),
                on("b", FieldAction::AddElements(element("x"))),
                on("b", FieldAction::RemoveElements(element("x"))),
            ]);
        }
        if matches!(self, Usage::Bare | Usage::NamedAndBare) {
            changes.extend([
                on("", FieldAction::Increment(1)),
                on("", FieldAction::AddElements(element("x"))),
                on("", FieldAction::AddElements(element("y"))),
                on("", FieldAction::RemoveElements(element("x"))),
            ]);
        }
        if self == Usage::NamedAndBare {
            changes.extend([on("b", FieldAction::Increment(1)), on("b", FieldAction::Remove)]);
        }
        changes
    }

    /// Returns each change without options, and with each option that is meant for it. Only random
    /// histories combine the options.
    fn requests(self) -> Vec<Request> {
        let mut requests = Vec::new();
        for change in self.changes() {
            let plain = Request { change, ttl: None, default_ttl: None, context_of: None };
            let with_ttl = |ttl| Request { ttl: Some(ttl), ..plain.clone() };
            if plain.change == CrdtChange::Expire {
                requests.extend([SHORT, FOREVER].map(with_ttl));
                continue;
            }
            let update = RowUpdate::new(plain.change.clone());
            let can_remove = update.requires_prior_read(MergeStrategy::Record, true);
            if can_remove {
                requests.push(Request { context_of: Some(0), ..plain.clone() });
            }
            if update.apply(None, owner_at(0, 1)).is_ok_and(|applied| applied.adds_content) {
                requests.push(with_ttl(SHORT));
                requests.push(Request { default_ttl: Some(MEDIUM), ..plain.clone() });
            }
            requests.push(plain);
        }
        requests
    }
}

impl ReplicatedKey {
    fn read(&self, row: &CrdtRow) -> CrdtContent {
        CrdtContent::from_row(row, self.merge, self.now_ms)
    }

    fn view(&self, index: usize) -> View {
        self.views[self.views.len() - 1 - index % self.views.len()].clone()
    }

    fn apply(&self, row: &mut CrdtRow, owner: usize, mut update: RowUpdate) -> Reply {
        if update.requires_prior_read(self.merge, false) {
            update.set_observed_clock(self.merge, row.context());
        }
        let state = owner_at(owner as u64, self.now_ms);
        let state = OwnerState { merge: self.merge, floor: self.floor, ..state };
        update.apply_to_row(row, None, state).map(|applied| (applied.existed, applied.results))
    }

    fn update_for(&self, request: &Request) -> RowUpdate {
        let expiry = |ttl: u64| Expiry(ttl.saturating_add(self.now_ms));
        RowUpdate {
            context: request.context_of.map(|number| self.written[number].row.context()),
            expiry: request.ttl.map(expiry),
            default_expiry: request.default_ttl.map(expiry),
            ..RowUpdate::new(request.change.clone())
        }
    }

    /// Returns the reply and what the owner reads afterward. Returns `None` if no replica can have
    /// the view, or if the view lacks the request's context.
    fn send(&mut self, view: &View, request: &Request) -> Option<(Reply, CrdtContent)> {
        let owner = self.owned.iter().position(|owned| owned & !view.known == 0)?;
        if request.context_of.is_some_and(|number| view.known & (1 << number) == 0) {
            return None;
        }
        self.now_ms += 1;
        let mut row = CrdtRow::clone(&view.row);
        let reply = self.apply(&mut row, owner, self.update_for(request));
        let read = self.read(&row);
        if reply.is_ok() {
            let id = 1 << self.written.len();
            for other in self.views.clone().iter().filter(|other| view.known & !other.known == 0) {
                let row = Rc::new(other.row.merged_with(&row));
                self.views.push(View { row, known: other.known | id });
            }
            self.owned[owner] |= id;
            self.written.push(View { row: Rc::new(row), known: view.known | id });
        }
        Some((reply, read))
    }

    /// Returns `None` unless the step has sent a request.
    fn take_step(&mut self, step: &Step) -> Option<(Reply, CrdtContent)> {
        match step {
            Step::Send(index, request) => return self.send(&self.view(*index), request),
            Step::Pause => self.now_ms += PAUSE_MS,
            Step::Deliver => self.views = vec![self.view(0)],
            Step::Reap => {
                let all = self.view(0);
                self.views.clear();
                self.floor = Timestamp::from_wall_ms(self.now_ms);
                if self.read(&all.row).value.is_none() {
                    self.views.push(View { row: Rc::default(), ..all });
                }
                self.views.push(all);
            }
        }
        None
    }

    /// Returns the row of a new key to which one client has written `content`.
    fn copy_of(&self, content: &CrdtContent) -> CrdtRow {
        let mut row = CrdtRow::default();
        for (change, ms) in changes_that_write(content).into_iter().zip(1..) {
            let update = RowUpdate { expiry: content.expires_at, ..RowUpdate::new(change) };
            let owner = OwnerState { merge: self.merge, ..owner_at(0, ms) };
            update.apply_to_row(&mut row, None, owner).expect("the content is valid");
        }
        row
    }

    fn without_rows(&self) -> ReplicatedKey {
        let mut key = self.clone();
        key.views.iter_mut().chain(&mut key.written).for_each(|view| view.row = Rc::default());
        key
    }
}

impl History {
    fn new(usage: Usage) -> History {
        let is_siblings = usage == Usage::Siblings;
        let key = ReplicatedKey {
            merge: if is_siblings { MergeStrategy::Siblings } else { MergeStrategy::Record },
            views: vec![View::default()],
            written: Vec::new(),
            owned: [0; REPLICAS],
            // Copies are written before this time.
            now_ms: PAUSE_MS,
            floor: Timestamp(0),
        };
        History { key, fresh: None, steps: Vec::new() }
    }

    /// Takes a step, and checks all properties.
    fn after(&self, step: Step) -> Result<History, String> {
        let mut next = self.clone();
        next.steps.push(step.clone());
        let History { key, fresh, steps } = &mut next;
        let outcome = key.take_step(&step);
        // A removal also applies to expired counters, so its context must have their subtotals.
        if matches!(outcome, Some((Err(UpdateError::StaleContext), _))) {
            return Ok(self.clone());
        }
        let read = key.read(&key.view(0).row);
        if let (Step::Send(index, request), Some(outcome)) = (&step, &outcome) {
            let before = key.read(&self.key.view(*index).row);
            // A context refers to the past of an existing key, which a copy lacks.
            if request.context_of.is_none() || before.value.is_none() {
                let mut copy = key.copy_of(&before);
                let update = RowUpdate { context: None, ..key.update_for(request) };
                let expected = (key.apply(&mut copy, 0, update), key.read(&copy));
                compare(outcome, &expected, "a copy", steps)?;
            }
            if key.written.len() <= MAX_REQUESTS
                && matches!(request.change, CrdtChange::Fields(_))
                && before.value.is_none()
                && key.read(&self.key.view(0).row).value.is_none()
            {
                compare(&read, &outcome.1, "its owner", steps)?;
            }
        }
        if let Some(fresh) = fresh {
            compare(&outcome, &fresh.take_step(&step), "a new key", steps)?;
            compare(&read, &fresh.read(&fresh.view(0).row), "a new key", steps)?;
        }
        if matches!(step, Step::Deliver | Step::Reap) && read.value.is_none() {
            *fresh = Some(key.without_rows());
        }
        Ok(next)
    }

    /// Checks every continuation of the history that has at most one pause.
    fn explore(&self, requests: &[Request]) -> Result<(), String> {
        let sent = self.key.written.len();
        if sent == MAX_REQUESTS {
            return Ok(());
        }
        if sent > 0 && sent == self.steps.len() {
            let paused = self.after(Step::Pause)?;
            paused.explore(requests)?;
            // The comparison with a copy covers a single request after the delivery.
            if sent + 1 < MAX_REQUESTS {
                paused.after(Step::Deliver)?.explore(requests)?;
            }
        }
        for view in 0..self.key.views.len() {
            for request in requests {
                let next = self.after(Step::Send(view, request.clone()))?;
                if next.key.written.len() > sent {
                    next.explore(requests)?;
                }
            }
        }
        Ok(())
    }
}

fn compare<T: Debug + Eq>(found: &T, expected: &T, on: &str, steps: &[Step]) -> Result<(), String> {
    if found == expected {
        return Ok(());
    }
    let steps: Vec<String> = steps.iter().map(|step| format!("{step:?}")).collect();
    Err(format!("got {found:?}\nbut on {on} {expected:?}\nafter\n{}", steps.join("\n")))
}

fn changes_that_write(content: &CrdtContent) -> Vec<CrdtChange> {
    let Some(value) = content.value.clone() else { return Vec::new() };
    let fields = match content.kind {
        ContentKind::Value if content.siblings.is_empty() => return vec![CrdtChange::Put(value)],
        ContentKind::Value => {
            return content.siblings.iter().cloned().map(CrdtChange::Put).collect();
        }
        ContentKind::Set => {
            let elements: Vec<String> = serde_json::from_slice(&value).expect("a JSON array");
            let set = FieldValue::Set(elements.into_iter().map(Bytes::from).collect());
            [(Bytes::new(), set)].into()
        }
        ContentKind::Fields => decode_fields(value).expect("the fields decode"),
    };
    let operations = fields.into_iter().map(|(field, value)| {
        let action = match value {
            FieldValue::Value(value) => FieldAction::Set(value),
            FieldValue::Counter(total) => FieldAction::Increment(total),
            FieldValue::Set(elements) => FieldAction::AddElements(elements),
        };
        FieldOperation { field, action }
    });
    vec![CrdtChange::Fields(operations.collect())]
}

fn arbitrary_request(usage: Usage) -> impl Strategy<Value = Request> {
    let parts = (
        select(usage.changes()),
        weighted(0.3, select(usage.changes())),
        weighted(0.4, select(&[SHORT, SHORT, MEDIUM, FOREVER])),
        weighted(0.2, select(&[SHORT, MEDIUM])),
        weighted(0.25, 0..5_usize),
    );
    parts.prop_map(|(mut change, second, ttl, default_ttl, context_of)| {
        if let (CrdtChange::Fields(first), Some(CrdtChange::Fields(second))) = (&mut change, second)
            && first[0].field.is_empty() == second[0].field.is_empty()
        {
            first.extend(second);
        }
        let ttl = ttl.or((change == CrdtChange::Expire).then_some(SHORT));
        Request { change, ttl, default_ttl, context_of }
    })
}

fn arbitrary_history() -> impl Strategy<Value = (Usage, Vec<Step>)> {
    let usages = [Usage::Named, Usage::Bare, Usage::NamedAndBare, Usage::Siblings];
    Union::new(usages.map(|usage| {
        let view = prop_oneof![1 => Just(0), 2 => 0..60_usize];
        let step = prop_oneof![
            15 => (view, arbitrary_request(usage)).prop_map(|(view, it)| Step::Send(view, it)),
            2 => Just(Step::Pause),
            2 => Just(Step::Deliver),
            1 => Just(Step::Reap),
        ];
        (Just(usage), prop::collection::vec(step, MAX_REQUESTS..=MAX_RANDOM_STEPS))
    }))
}

fn check_all_histories(usage: Usage) -> Result<(), String> {
    History::new(usage).explore(&usage.requests())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(10_000))]

    #[test]
    #[ignore = "slow; run by cargo xtask ci"]
    fn past_of_a_key_has_no_effect_in_random_histories((usage, steps) in arbitrary_history()) {
        let result = steps.into_iter().try_fold(History::new(usage), |past, step| past.after(step));
        result.map_err(TestCaseError::fail)?;
    }
}

#[test]
#[ignore = "slow; run by cargo xtask ci"]
fn past_of_a_key_has_no_effect_in_short_histories() {
    for usage in [Usage::Named, Usage::Bare, Usage::Siblings] {
        check_all_histories(usage).unwrap_or_else(|violation| panic!("{usage:?}: {violation}"));
    }
}

#[test]
#[cfg(debug_assertions)]
fn return_of_expired_data_is_detected() {
    use crate::planted::PlantedBug;

    PlantedBug::set(Some(PlantedBug::ExpiryRemovedWithItsGeneration));
    let results = [Usage::Named, Usage::Bare].map(check_all_histories);
    PlantedBug::set(None);
    assert!(results.iter().all(Result::is_err), "{results:?}");
}
