//! The background tasks of the peer transport. Tasks can be spawned only while the transport is
//! running, and all of them are joined when it stops.

use std::future::Future;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::cpu_time::check_polls;

/// The background tasks of the peer transport, tracked so that they can be stopped and joined at
/// shutdown.
pub(crate) struct TransportTasks {
    runtime: Handle,
    /// The spawned tasks. `None` once the transport is stopping.
    running: Mutex<Option<JoinSet<()>>>,
    pub(crate) stopping: CancellationToken,
}

impl TransportTasks {
    pub(crate) fn new() -> Self {
        TransportTasks {
            runtime: Handle::current(),
            running: Mutex::new(Some(JoinSet::new())),
            stopping: CancellationToken::new(),
        }
    }

    /// Spawns a task. If the transport is stopping, drops the task and returns false.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> bool {
        let mut running = self.running.lock();
        let Some(tasks) = running.as_mut() else {
            // Release the lock before `task` is dropped. The future may own connection guards,
            // whose destructors call back into the transport.
            drop(running);
            return false;
        };
        while let Some(result) = tasks.try_join_next() {
            log_task_failure(result);
        }
        tasks.spawn_on(check_polls(task), &self.runtime);
        true
    }

    /// Signals all tasks to stop and returns them to be joined. Later calls return an empty set.
    pub(crate) fn start_shutdown(&self) -> JoinSet<()> {
        self.stopping.cancel();
        self.running.lock().take().unwrap_or_default()
    }
}

/// Waits for all tasks. Cancel safe.
pub(crate) async fn join_all(tasks: &mut JoinSet<()>) {
    while let Some(result) = tasks.join_next().await {
        log_task_failure(result);
    }
}

fn log_task_failure(result: Result<(), tokio::task::JoinError>) {
    if let Err(error) = result {
        tracing::error!(%error, "a task that handles peer connections ended unexpectedly");
    }
}
