//! Concurrent transfers between accounts in different shards.
//!
//! Every audit must find the same total, also in a restored backup, and each transfer must count
//! once. Only a rollback that may apply transactions in part can change the total.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use futures_util::future::{join, join_all};

use super::accounts::{OPENING_TOTAL, Statement, open_accounts, random_transfer};
use super::context::{Context, Effect};
use super::counter::Counter;
use super::{Failure, Workload};
use crate::timeline::Rollback;

const CONCURRENT_TRANSFERS: usize = 2;

#[derive(Default)]
pub(super) struct Bank {
    transfers: Counter,
    /// The total of the accounts, by the time at which it was established.
    totals: BTreeMap<Duration, i64>,
}

impl Bank {
    /// Checks the balances of a statement that describes the bank at `time`.
    fn check_balances(
        &mut self,
        context: &Context,
        statement: &Statement,
        mut time: Duration,
    ) -> Result<(), Failure> {
        // Follow restores back to their backups, until a rollback that may have changed the total.
        let mut established = Duration::ZERO;
        for rollback in context.rollbacks().iter().rev() {
            if rollback.period.start > time {
                continue;
            }
            if !rollback.is_atomic {
                established = rollback.period.start;
                break;
            }
            time = rollback.kept_before;
        }
        let total = self.totals.entry(established).or_insert_with(|| statement.total());
        statement.check(*total).map_err(Failure::Violation)
    }
}

impl Workload for Bank {
    fn pause(&self) -> Duration {
        Duration::from_millis(1500)
    }

    fn step(&mut self, context: &mut Context) -> Result<(), Failure> {
        let bank = context.keyspace();
        if self.totals.is_empty() {
            context.call(open_accounts(&bank))?;
            self.totals.insert(Duration::ZERO, OPENING_TOTAL);
        }
        // An audit without concurrent transfers gives an exact count.
        let statement = context.call(Statement::read(&bank))?;
        let started = context.now();
        if !context.is_rolling_back() {
            self.check_balances(context, &statement, started)?;
            self.transfers.observe("the bank", statement.transfers, started)?;
        }

        let transfers: Vec<_> = (0..CONCURRENT_TRANSFERS)
            .map(|teller| random_transfer(&context.keyspace(), teller, &mut context.rng))
            .collect();
        let transfers = join_all(transfers.into_iter().map(|transfer| context.send(transfer)));
        let audit = context.send(Statement::read(&bank));
        let (results, statement) = context.runtime().block_on(join(transfers, audit));
        let effects: Vec<Effect> = results.iter().map(Effect::of).collect();
        self.transfers.record(started..context.now(), &effects);
        if context.is_rolling_back() {
            return Ok(());
        }
        self.check_balances(context, &statement?, started)
    }

    fn roll_back(&mut self, context: &Context, rollback: &Rollback) {
        self.transfers.roll_back(rollback.kept_before, context.now());
    }

    fn verify(
        &mut self,
        context: &mut Context,
        keyspace: &str,
        period: &Range<Duration>,
    ) -> Result<(), Failure> {
        let bank = context.client().keyspace(keyspace);
        let statement = context.call(Statement::read(&bank))?;
        self.check_balances(context, &statement, period.start)?;
        self.transfers.check(keyspace, statement.transfers, period)
    }
}
