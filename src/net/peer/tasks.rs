//! The background tasks of the peer transport. Tasks can be spawned only while the transport is
//! running, and all of them are joined when it stops.

use std::future::Future;
use std::panic::AssertUnwindSafe;

use futures_util::FutureExt;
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
    /// Canceled when a task has panicked.
    pub(crate) panicked: CancellationToken,
}

impl TransportTasks {
    pub(crate) fn new() -> Self {
        TransportTasks {
            runtime: Handle::current(),
            running: Mutex::new(Some(JoinSet::new())),
            stopping: CancellationToken::new(),
            panicked: CancellationToken::new(),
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
        while tasks.try_join_next().is_some() {}
        let panicked = self.panicked.clone();
        let task = AssertUnwindSafe(task).catch_unwind().map(move |result| {
            if result.is_err() {
                tracing::error!("a task that handles peer connections has panicked");
                panicked.cancel();
            }
        });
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
    while tasks.join_next().await.is_some() {}
}
