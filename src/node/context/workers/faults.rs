//! Lets tests make a worker panic or hang.

use std::collections::BTreeMap;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;

use super::Workers;
use crate::context::progress::OutstandingJob;

/// A fault of the workers that have one name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkerFault {
    /// One of them panics, once.
    Panic,
    /// They wait for a blocking job that does not end until the fault is cleared. Their timers still
    /// wake them, and their idle waits remain in progress.
    Hang,
}

#[derive(Default)]
struct Injection {
    fault: Option<WorkerFault>,
    wakers: Vec<Waker>,
    hung_jobs: Vec<OutstandingJob>,
}

#[derive(Default)]
pub(super) struct InjectedFaults(Mutex<BTreeMap<String, Injection>>);

impl InjectedFaults {
    /// Panics, or is pending, if a worker with this name has a fault.
    pub(super) fn poll(&self, name: &str, context: &Context<'_>) -> Poll<()> {
        let mut injections = self.0.lock();
        let injection = match injections.get_mut(name) {
            Some(injection) => injection,
            None => injections.entry(name.to_owned()).or_default(),
        };
        if !injection.wakers.iter().any(|waker| waker.will_wake(context.waker())) {
            // `will_wake` may miss a match, and a worker may have ended.
            injection.wakers.truncate(MAX_WAKERS - 1);
            injection.wakers.insert(0, context.waker().clone());
        }
        match injection.fault {
            None => Poll::Ready(()),
            Some(WorkerFault::Hang) => {
                injection.hung_jobs.extend(OutstandingJob::start());
                Poll::Pending
            }
            Some(WorkerFault::Panic) => {
                injection.fault = None;
                std::panic::resume_unwind(Box::new("injected by a test"))
            }
        }
    }
}

/// More than the workers that share a name in any test that injects faults.
const MAX_WAKERS: usize = 16;

impl Workers {
    /// Creates a supervisor that belongs to no node.
    #[cfg(test)]
    pub(crate) fn standalone() -> std::sync::Arc<Workers> {
        use super::{Arc, Env, HangDetector, NodeTasks};
        let env: Arc<dyn Env> = Arc::new(crate::context::env::SystemEnv::new());
        let hangs = Arc::new(HangDetector::new());
        Workers::new(&env, &Arc::default(), &hangs, &Arc::new(NodeTasks::new()))
    }

    /// Sets or clears the fault of the workers with this name, and wakes them.
    pub fn set_fault(&self, name: &str, fault: Option<WorkerFault>) {
        let mut injections = self.faults.0.lock();
        let injection = injections.entry(name.to_owned()).or_default();
        injection.fault = fault;
        injection.hung_jobs.clear();
        injection.wakers.drain(..).for_each(Waker::wake);
    }

    /// Replaces [`STALL_TIMEOUT`](super::STALL_TIMEOUT).
    pub fn set_stall_timeout(&self, timeout: Duration) {
        *self.stall_timeout.lock() = timeout;
    }
}
