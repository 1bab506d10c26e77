//! Builds the async runtime of a command.

use std::time::Duration;

use tokio::runtime::{Builder, Runtime};

use crate::cli::failure::{ActionContext, Result};

/// Creates a multi-threaded runtime with `threads` workers, or with one worker per core if
/// `threads` is `None`. An idle blocking thread exits after `keep_alive`, or after Tokio's default.
pub(super) fn build_multi_thread_runtime(
    threads: Option<usize>,
    keep_alive: Option<Duration>,
) -> Result<Runtime> {
    // Tokio's blocking pool grows whenever its threads wake up late, and does not shrink while jobs
    // keep arriving. Each thread holds memory, so the default limit of 512 is too high. This limit
    // is twice the number of concurrent disk reads, which leaves threads for WAL commits.
    const MAX_BLOCKING_THREADS: usize = 128;
    let mut runtime = Builder::new_multi_thread();
    runtime.max_blocking_threads(MAX_BLOCKING_THREADS);
    if let Some(threads) = threads {
        runtime.worker_threads(threads);
    }
    if let Some(keep_alive) = keep_alive {
        runtime.thread_keep_alive(keep_alive);
    }
    runtime.enable_all().build().or_cannot("start the async runtime")
}

pub(super) fn build_current_thread_runtime() -> Result<Runtime> {
    Builder::new_current_thread().enable_all().build().or_cannot("start the async runtime")
}
