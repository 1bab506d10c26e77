//! Runs backup and restore tasks on one node. [`coterie_backup`] defines the file formats and the
//! destinations (where backup files are stored).
//!
//! The [`coordinator`] of a backup distributes the work by sending tasks to the members. A task
//! is a JSON array that contains a destination and a [`BackupJob`]. Results are also JSON, and
//! errors are messages for the operator.

pub(crate) mod chunk_cursor;
pub(crate) mod coordinator;
mod error;
mod files;
pub(crate) mod fill;
mod job;
pub(crate) mod journal;
pub(crate) mod parts;
pub(crate) mod users;
mod worker;

use futures_util::future::BoxFuture;

pub(crate) use self::error::BackupJobError;
use self::error::TaskFailure;
pub(crate) use self::files::BackupFileJob;
use self::files::to_json;
pub(crate) use self::job::BackupJob;
pub(crate) use self::worker::{
    BackupWorker, MAX_CONCURRENT_PACKS, MAX_CONCURRENT_PARTS, REQUEST_TIMEOUT, RETRY_BACKOFF,
    RETRY_TIMEOUT,
};

impl BackupWorker {
    /// Runs a JSON-encoded backup task (a destination and a [`BackupJob`]), and returns its result
    /// or error as JSON.
    pub(crate) fn run_encoded_task<'a>(&'a self, body: &'a [u8]) -> BoxFuture<'a, Vec<u8>> {
        Box::pin(async move {
            let result = match serde_json::from_slice(body) {
                Ok((destination, job)) => self.run_job(destination, job).await,
                Err(error) => Err(BackupJobError::UndecodableTask(error)),
            };
            match result {
                // Embed the result without decoding it, because it may be a large file.
                Ok(json) => [br#"{"Ok":"#, &json[..], b"}"].concat(),
                Err(error) => to_json(Err::<(), _>(TaskFailure::from(error))),
            }
        })
    }

    /// Runs `job` against the backup destination, and returns its result as JSON.
    async fn run_job(
        &self,
        destination: String,
        job: BackupJob,
    ) -> Result<Vec<u8>, BackupJobError> {
        match job {
            BackupJob::CheckVersion => Ok(to_json(())),
            BackupJob::WriteParts { options, parts } => {
                Box::pin(parts::write_parts(self, &destination, &options, &parts))
                    .await
                    .map(to_json)
            }
            BackupJob::SalvageGeneration => {
                Ok(to_json(self.ownership.replica.identity.salvage_generation()))
            }
            BackupJob::JournalEnds { keyspaces } => {
                Ok(to_json(self.journal.ends(&keyspaces).await))
            }
            BackupJob::ChangedKeys { range, partition } => {
                Ok(to_json(self.journal.changed_keys(range, partition, &self.rate).await))
            }
            BackupJob::UnchangedPartitions { range, first } => {
                Ok(to_json(self.journal.unchanged_partitions(range, first, &self.rate).await))
            }
            BackupJob::Fill(job) => {
                Box::pin(self.run_fill_job(&destination, job)).await.map(to_json)
            }
            BackupJob::Files(BackupFileJob::VerifyChain(part)) => {
                let _permit = self.permits.acquire().await;
                let _chunk = self.reserve_largest_chunk(&part).await;
                self.run_file_job(destination, BackupFileJob::VerifyChain(part)).await
            }
            BackupJob::Files(job) => self.run_file_job(destination, job).await,
        }
    }
}
