//! Spawning and graceful shutdown of a node's tasks.
//!
//! Only the tasks that serve requests are spawned here directly. Background tasks are started
//! through [`Workers`](super::workers::Workers).

use std::any::Any;
use std::sync::OnceLock;

use coterie_net::cpu_time::check_polls;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::task::{JoinError, JoinSet};

use crate::context::ordered_watch;

type PanicHandler = Box<dyn Fn(Box<dyn Any + Send>) + Send + Sync>;

/// The set of tasks that belong to a node.
pub(crate) struct NodeTasks {
    running: Mutex<JoinSet<()>>,
    stop: ordered_watch::Sender<bool>,
    on_panic: OnceLock<PanicHandler>,
}

impl NodeTasks {
    pub(crate) fn new() -> Self {
        NodeTasks {
            running: Mutex::new(JoinSet::new()),
            stop: ordered_watch::Sender::new(false),
            on_panic: OnceLock::new(),
        }
    }

    /// Sets the function that receives the panic of a task, when the task is cleaned up.
    pub(super) fn set_panic_handler(
        &self,
        handler: impl Fn(Box<dyn Any + Send>) + Send + Sync + 'static,
    ) {
        self.on_panic.get_or_init(|| Box::new(handler));
    }

    /// Spawns a task, and cleans up the tasks that have finished.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut running = self.running.lock();
        self.collect_from(&mut running);
        running.spawn(check_polls(task));
    }

    /// Cleans up the tasks that have finished.
    pub(super) fn collect_finished(&self) {
        self.collect_from(&mut self.running.lock());
    }

    fn collect_from(&self, running: &mut JoinSet<()>) {
        while let Some(result) = running.try_join_next() {
            if let Err(Ok(panic)) = result.map_err(JoinError::try_into_panic)
                && let Some(on_panic) = self.on_panic.get()
            {
                on_panic(panic);
            }
        }
    }

    /// Spawns a task that is canceled on shutdown. The task must be cancel safe.
    pub(crate) fn spawn_until_stop(&self, task: impl Future<Output = ()> + Send + 'static) {
        // Tokio compiles its task machinery once for each type of future, so erase the type.
        self.spawn_boxed_until_stop(Box::pin(task));
    }

    fn spawn_boxed_until_stop(&self, task: BoxFuture<'static, ()>) {
        let mut stop = self.stop_signal();
        self.spawn(async move {
            stop.run_until_stopped(task).await;
        });
    }

    pub(crate) fn stop_signal(&self) -> StopSignal {
        StopSignal(self.stop.subscribe())
    }

    /// Signals all tasks to stop and waits for them to finish.
    pub(crate) async fn stop(&self) {
        self.stop.send(true);
        let mut running = std::mem::take(&mut *self.running.lock());
        while running.join_next().await.is_some() {}
    }

    /// Aborts all tasks without letting them clean up, as in a crash.
    pub(crate) fn abort(&self) {
        self.stop.send(true);
        self.running.lock().abort_all();
    }
}

pub(crate) fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message")
}

/// A task's handle to the shutdown signal.
#[derive(Clone)]
pub(crate) struct StopSignal(ordered_watch::Receiver<bool>);

impl StopSignal {
    /// Waits until shutdown is requested or the [`NodeTasks`] is dropped.
    pub(crate) async fn wait_for_stop(&mut self) {
        // An error means that the sender was dropped, which also requests shutdown.
        let _closed = self.0.wait_for(|stop| *stop).await;
    }

    /// Runs `work` to completion. Returns `None` if shutdown is requested first.
    pub(crate) async fn run_until_stopped<T>(
        &mut self,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! { biased;
            () = self.wait_for_stop() => None,
            output = work => Some(output),
        }
    }

    pub(crate) fn is_stop_requested(&self) -> bool {
        *self.0.borrow()
    }
}
