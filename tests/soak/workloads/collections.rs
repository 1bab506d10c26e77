//! Hashes, lists, sets, sorted sets and streams, through redis-py with Sentinel.
//!
//! Each write increments a counter, adds the new total to one collection of each type, and removes
//! their oldest elements. The counter therefore determines their exact content, which
//! `redis_clients.py` checks. This module checks the counter.

use std::ops::Range;
use std::time::Duration;

use serde_json::json;

use super::context::Context;
use super::counter::Counter;
use super::python::Python;
use super::{Failure, Workload};
use crate::timeline::Rollback;

pub(super) struct Collections {
    /// What makes a write atomic: `transaction` or `script`. It is also the prefix of the keys.
    method: &'static str,
    python: Python,
    writes: Counter,
}

impl Collections {
    pub(super) fn new(method: &'static str) -> Collections {
        Collections { method, python: Python::default(), writes: Counter::default() }
    }

    /// Checks the content of the collections, and returns the counter.
    fn read(&mut self, context: &Context, keyspace: &str) -> Result<u64, Failure> {
        let started = context.now();
        let request = json!(["read_collections", self.method, keyspace]);
        let total = self.python.call(context, &request).into_result()?;
        context.record(started, None);
        Ok(total)
    }
}

impl Workload for Collections {
    fn pause(&self) -> Duration {
        Duration::from_secs(1)
    }

    fn step(&mut self, context: &mut Context) -> Result<(), Failure> {
        let started = context.now();
        let request = json!([format!("write_in_{}", self.method), self.method]);
        let reply = self.python.call(context, &request);
        self.writes.record(started..context.now(), &[reply.effect()]);
        let mut total = reply.into_result()?;
        context.record(started, None);
        if context.rng.chance(150) {
            total = self.read(context, context.keyspace_name)?;
        }
        if context.is_rolling_back() {
            return Ok(());
        }
        self.writes.observe(self.method, total, context.now())
    }

    fn roll_back(&mut self, context: &Context, rollback: &Rollback) {
        self.writes.roll_back(rollback.kept_before, context.now());
    }

    fn verify(
        &mut self,
        context: &mut Context,
        keyspace: &str,
        period: &Range<Duration>,
    ) -> Result<(), Failure> {
        let total = self.read(context, keyspace)?;
        self.writes.check(keyspace, total, period)
    }
}
