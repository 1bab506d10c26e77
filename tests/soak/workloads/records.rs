//! Concurrent updates of records from different regions.
//!
//! Two clients update a record at once. One replaces a field, the other adds or removes an element of
//! a set, and both increment a counter. The merged record must have all of these changes. Each update
//! also decrements a second counter, which shows whether it was applied atomically.

use std::ops::Range;
use std::time::Duration;

use coterie_client::Field;
use futures_util::future::join;

use super::context::{Context, Effect};
use super::counter::Counter;
use super::register::Register;
use super::values::{decode, encode};
use super::{Failure, Workload};
use crate::timeline::Rollback;

const RECORDS: usize = 12;

#[derive(Default)]
struct Model {
    updates: Counter,
    value: Register<u64>,
    element: Register<()>,
}

/// The content of a record, in the terms of its [`Model`].
#[derive(Default)]
struct Content {
    updates: u64,
    value: Option<u64>,
    element: Option<()>,
}

#[derive(Default)]
pub(super) struct Records {
    models: [Model; RECORDS],
    writes: u64,
}

fn key(index: usize) -> String {
    format!("record/{index}")
}

fn read(context: &mut Context, keyspace: &str, key: &str) -> Result<Content, Failure> {
    let get = context.client().keyspace(keyspace).get(key);
    let mut content = Content::default();
    let mut decrements = 0;
    for (name, field) in context.call(get)?.unwrap_or_default().fields {
        match (name.as_str(), field) {
            ("up", Field::Counter(total)) => content.updates = total.cast_unsigned(),
            ("down", Field::Counter(total)) => decrements = (-total).cast_unsigned(),
            ("value", Field::Value(bytes)) => content.value = Some(decode(key, &bytes)?),
            ("set", Field::Set(set)) if set.iter().eq(["element"]) => content.element = Some(()),
            unknown => return Err(Failure::Violation(format!("{key} has the field {unknown:?}"))),
        }
    }
    if content.updates != decrements {
        let increments = content.updates;
        return Err(Failure::Violation(format!(
            "{key} in {keyspace} has {increments} increments, but {decrements} decrements"
        )));
    }
    Ok(content)
}

impl Workload for Records {
    fn pause(&self) -> Duration {
        Duration::from_secs(1)
    }

    fn step(&mut self, context: &mut Context) -> Result<(), Failure> {
        let index = context.rng.random_index(RECORDS);
        let key = key(index);
        let model = &mut self.models[index];
        let started = context.now();
        let content = read(context, context.keyspace_name, &key)?;
        if !context.is_rolling_back() {
            let period = started..context.now();
            model.updates.observe(&key, content.updates, period.end)?;
            model.value.observe(&key, content.value, &period)?;
            model.element.observe(&key, content.element, &period)?;
        }

        self.writes += 1;
        let mut update =
            || context.keyspace().update(&key).increment("up", 1).increment("down", -1);
        let replace = update().set("value", encode(&key, self.writes));
        let element = content.element.is_none().then_some(());
        let toggle = match element {
            Some(()) => update().add_elements("set", ["element"]),
            None => update().remove_elements("set", ["element"]),
        };
        let started = context.now();
        let (replaced, toggled) =
            context.runtime().block_on(join(context.send(replace), context.send(toggle)));
        let period = started..context.now();
        model.value.record(Some(self.writes), None, period.clone(), Effect::of(&replaced));
        model.element.record(element, None, period.clone(), Effect::of(&toggled));
        model.updates.record(period, &[Effect::of(&replaced), Effect::of(&toggled)]);
        replaced.and(toggled)?;
        Ok(())
    }

    fn roll_back(&mut self, context: &Context, rollback: &Rollback) {
        for model in &mut self.models {
            model.updates.roll_back(rollback.kept_before, context.now());
            model.value.roll_back(rollback.kept_before);
            model.element.roll_back(rollback.kept_before);
        }
    }

    fn verify(
        &mut self,
        context: &mut Context,
        keyspace: &str,
        period: &Range<Duration>,
    ) -> Result<(), Failure> {
        for (index, model) in self.models.iter().enumerate() {
            let content = read(context, keyspace, &key(index))?;
            let label = format!("{} in {keyspace}", key(index));
            model.updates.check(&label, content.updates, period)?;
            model.value.check(&label, content.value, period, period)?;
            model.element.check(&label, content.element, period, period)?;
        }
        Ok(())
    }
}
