//! Requests that create, verify and restore backups. If the node that coordinates a running backup
//! fails, the client resends the request, and the backup resumes on another node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use coterie_proto::v1;

use crate::admin::Admin;
use crate::call::ClientCore;
use crate::error::{AttemptError, ClientError, ErrorSource, Outcome, Result, StatusCode};
use crate::messages::MessageStream;
use crate::transport::calls;

calls! { "coterie.v1.Admin":
    BackupRequest => MessageStream<v1::BackupProgress>, RunBackup idempotent streams;
    ListBackupsRequest => v1::ListBackupsResponse, ListBackups reads slow;
    DeleteBackupRequest => v1::DeleteBackupResponse, DeleteBackup slow;
    ScheduleBackupsRequest => v1::ScheduleBackupsResponse, ScheduleBackups idempotent slow;
}

/// How long to wait after the progress stream fails before resending the request, possibly to
/// another node.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// For how long after a failure the request is resent, unless an attempt completes a part.
const RETRY_PERIOD: Duration = Duration::from_secs(30);

/// A handle to a backup, verification or restore that is running in the cluster. Dropping the
/// handle cancels the operation.
#[derive(Debug)]
pub struct BackupOperation {
    core: Arc<ClientCore>,
    request: v1::BackupRequest,
    /// The stream of progress reports. `None` before the first request is sent and after the stream
    /// has failed.
    stream: Option<MessageStream<v1::BackupProgress>>,
    /// The time of the first failure since a part was reported as complete.
    failing_since: Option<Instant>,
    /// Whether an attempt has ended that may have had an effect.
    was_interrupted: bool,
}

impl Admin {
    /// Creates, verifies or restores a backup. The operation starts on the first call to
    /// [`BackupOperation::next`]. A retry continues with the backup that the first attempt has
    /// reported, also if the request selects it by time.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// # let request = coterie_proto::v1::BackupRequest::default();
    /// let mut backup = client.admin().run_backup(request);
    /// while !backup.next().await?.done {
    ///     println!("the backup is running");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn run_backup(&self, mut request: v1::BackupRequest) -> BackupOperation {
        request.request_id.get_or_insert_with(crate::clock::random_u64);
        BackupOperation {
            core: self.core.clone(),
            request,
            stream: None,
            failing_since: None,
            was_interrupted: false,
        }
    }
}

impl BackupOperation {
    /// Waits for the next progress report. The last report has `done` set.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the backup, verification or restore fails. Calling this method
    /// again resumes the operation.
    pub async fn next(&mut self) -> Result<v1::BackupProgress> {
        loop {
            let Some(stream) = &mut self.stream else {
                let started = self.core.call_any_node(self.request.clone()).await;
                self.stream = Some(started.map_err(|error| self.with_earlier_attempts(error))?);
                continue;
            };
            let error = match stream.next().await {
                Ok(progress) => {
                    // An attempt that cannot start also sends reports.
                    self.failing_since.take_if(|_| progress.parts_done > 0);
                    // A verification without a name may cover several backups.
                    if !progress.name.is_empty()
                        && self.request.action() != v1::BackupAction::Verify
                    {
                        // Store the backup's name in the request, so that a retry resumes this
                        // backup instead of starting a new one.
                        self.request.name.clone_from(&progress.name);
                        self.request.is_retry = true;
                    }
                    return Ok(progress);
                }
                Err(error) => error,
            };
            self.stream = None;
            let now = crate::clock::now();
            let is_overdue = now >= *self.failing_since.get_or_insert(now) + RETRY_PERIOD;
            let is_final = error.source == ErrorSource::Node && !error.is_retryable_elsewhere();
            let outcome = error.outcome.unwrap_or(Outcome::Unknown);
            if is_final || is_overdue {
                self.failing_since = None;
                let AttemptError { code: status, error_code: code, message, .. } = error;
                let status = StatusCode::from_grpc(status);
                let error = ClientError::Rejected { status, code, message, outcome };
                return Err(self.with_earlier_attempts(error));
            }
            self.was_interrupted |= outcome == Outcome::Unknown;
            // An abort that has taken effect leaves nothing for its retry to find.
            self.request.is_retry |=
                self.was_interrupted && self.request.action() == v1::BackupAction::AbortRestore;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    fn with_earlier_attempts(&self, error: ClientError) -> ClientError {
        if !self.was_interrupted || self.request.action() == v1::BackupAction::Verify {
            return error;
        }
        error.after_partial_effect("an interrupted attempt may have taken effect")
    }
}
