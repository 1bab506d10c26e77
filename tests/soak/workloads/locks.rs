//! Clients that compete for one lock.
//!
//! No client may acquire the lock while another considers it held, fencing tokens must increase, and
//! a lock whose holder has lost it must become free.

use std::collections::VecDeque;
use std::time::Duration;

use coterie_client::{ClientError, LockGuard};

use super::context::Context;
use super::{Failure, RETENTION, Workload};
use crate::timeline::Rollback;

/// The longest time for which the lock is held. It exceeds the TTL, so the lock must be renewed.
const LONG_HOLD: Duration = Duration::from_secs(15);

#[derive(Debug)]
struct Acquisition {
    at: Duration,
    token: u64,
}

#[derive(Default)]
pub(super) struct Locks {
    holder: Option<LockGuard>,
    release_at: Duration,
    acquisitions: VecDeque<Acquisition>,
}

impl Locks {
    fn check_acquisition(&mut self, new: Acquisition) -> Result<(), Failure> {
        let last = self.acquisitions.back();
        if self.holder.as_ref().is_some_and(LockGuard::is_held) {
            return Err(Failure::Violation(format!("two holders: {last:?} and {new:?}")));
        }
        if last.is_some_and(|last| last.token >= new.token) {
            return Err(Failure::Violation(format!(
                "the fencing token did not increase from {last:?} to {new:?}"
            )));
        }
        self.acquisitions.retain(|old| old.at + RETENTION > new.at);
        self.acquisitions.push_back(new);
        Ok(())
    }
}

impl Workload for Locks {
    fn pause(&self) -> Duration {
        Duration::from_secs(1)
    }

    fn step(&mut self, context: &mut Context) -> Result<(), Failure> {
        let lock = context.keyspace().lock("lock").wait(Duration::ZERO);
        match context.call(lock) {
            Ok(guard) => {
                let at = context.now();
                if !context.is_rolling_back() {
                    self.check_acquisition(Acquisition { at, token: guard.token() })?;
                }
                self.holder = Some(guard);
                self.release_at = if context.rng.chance(100) { at + LONG_HOLD } else { at };
            }
            Err(error @ ClientError::ConditionFailed { .. }) => {
                if context.is_overdue(self.release_at) {
                    return Err(Failure::Violation(format!("the lock does not expire: {error}")));
                }
                if let Some(guard) = self.holder.take_if(|_| context.now() >= self.release_at) {
                    context.call(guard.release())?;
                }
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    fn roll_back(&mut self, context: &Context, rollback: &Rollback) {
        self.holder = None;
        self.release_at = context.now();
        self.acquisitions.retain(|acquisition| acquisition.at < rollback.kept_before);
    }
}
