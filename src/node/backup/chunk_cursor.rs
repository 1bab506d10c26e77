//! Iterates over the chunks of backup parts, with the index of at most one bundle in memory.

use std::collections::VecDeque;

use coterie_backup::catalog::BackupRepository;
use coterie_backup::manifest::{BackupChunk, BackupPart};

use crate::backup::error::BackupJobError;
use crate::context::env::{Env, run_blocking};

/// Returns the chunks of keys or those of elements, in the order in which they were written.
pub(super) struct ChunkCursor<'a> {
    env: &'a dyn Env,
    repository: &'a BackupRepository,
    has_elements: bool,
    /// The remaining chunks and bundles, each with the name of its backup.
    pending: VecDeque<(&'a str, BackupChunk)>,
}

impl<'a> ChunkCursor<'a> {
    pub(super) fn new(
        env: &'a dyn Env,
        repository: &'a BackupRepository,
        has_elements: bool,
    ) -> ChunkCursor<'a> {
        ChunkCursor { env, repository, has_elements, pending: VecDeque::new() }
    }

    /// Appends the chunks of a part of the backup named `backup`.
    pub(super) fn add_part(&mut self, backup: &'a str, part: &BackupPart) {
        self.pending.extend(part.chunks.iter().map(|entry| (backup, entry.clone())));
    }

    /// Returns the next chunk and the name of its backup.
    pub(super) async fn next_chunk(
        &mut self,
    ) -> Result<Option<(&'a str, BackupChunk)>, BackupJobError> {
        while let Some((backup, entry)) = self.pending.pop_front() {
            if entry.is_bundle() {
                let repository = self.repository.clone();
                let name = backup.to_owned();
                let read = move || repository.resolve_chunks(&name, &entry);
                let chunks = run_blocking(self.env, read).await?;
                for chunk in chunks.into_iter().rev() {
                    self.pending.push_front((backup, chunk));
                }
            } else if entry.has_elements == self.has_elements {
                return Ok(Some((backup, entry)));
            }
        }
        Ok(None)
    }
}
