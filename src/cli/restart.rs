//! Restarts `coterie serve` in place after a storage failure.
//!
//! After a failed write or sync, only startup recovery can determine what is on the disk. The process
//! replaces itself, so that it keeps its process ID and needs no supervisor.

use std::env;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use coterie_primitives::backoff::BackoffPolicy;

use crate::cli::failure::{Failure, Result};
use crate::cli::signal::StopSignals;

/// Passes the number of consecutive restarts to the next process image.
const RESTARTS_VARIABLE: &str = "_COTERIE_RESTARTS";

const BACKOFF: BackoffPolicy = BackoffPolicy::new(Duration::from_secs(2), Duration::from_secs(16));

/// A failure after this much uptime resets the backoff.
const STABLE_UPTIME: Duration = Duration::from_secs(60);

/// What the process needs to know to restart itself.
pub(super) struct Restarter {
    /// The path at startup. Once an upgrade has replaced the file, the OS no longer reports it.
    binary: std::io::Result<PathBuf>,
    restarts: u32,
    started: Instant,
}

impl Restarter {
    #[allow(clippy::disallowed_methods, reason = "restarts of a process are not simulated")]
    pub(super) fn new() -> Restarter {
        let restarts = env::var(RESTARTS_VARIABLE).ok().and_then(|count| count.parse().ok());
        Restarter {
            binary: env::current_exe(),
            restarts: restarts.unwrap_or(0),
            started: Instant::now(),
        }
    }

    /// Returns whether the process has restarted itself.
    pub(super) fn is_restart(&self) -> bool {
        self.restarts > 0
    }

    /// Restarts the process after a backoff, followed by `preparation`. Returns only if a
    /// stop signal arrives first, or if the binary cannot be executed.
    pub(super) async fn restart(
        self,
        signals: &mut StopSignals,
        preparation: impl Future<Output = ()>,
    ) -> Result<()> {
        let restarts = if self.started.elapsed() < STABLE_UPTIME { self.restarts } else { 0 };
        let is_due = async {
            tokio::time::sleep(BACKOFF.delay(restarts)).await;
            preparation.await;
        };
        tokio::select! { biased;
            _ = signals.recv() => return Ok(()),
            () = is_due => tracing::warn!("restarting the node after a storage failure"),
        }
        let error = match self.binary {
            Err(error) => error,
            Ok(binary) => {
                let mut command = Command::new(binary);
                command.args(env::args_os().skip(1));
                command.env(RESTARTS_VARIABLE, restarts.saturating_add(1).to_string()).exec()
            }
        };
        Err(Failure::from_message(format!("cannot restart after a storage failure: {error}")))
    }
}
