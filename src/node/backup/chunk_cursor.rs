//! Reads the rows of a backed-up partition from asynchronous code.

use std::sync::Arc;

use coterie_backup::catalog::BackupRepository;
use coterie_backup::chain::PartChain;
use coterie_backup::reader::PartReader;
pub(crate) use coterie_backup::reader::{ChunkRows, CursorPosition};
use coterie_core::collection::store::rows::Table;

use crate::backup::{BackupJobError, BackupWorker};
use crate::context::env::{Env, run_blocking};

/// Returns the rows of one table of a [`PartChain`], in the order in which they were written.
pub(crate) struct ChunkCursor {
    env: Arc<dyn Env>,
    repository: BackupRepository,
    chain: Arc<PartChain>,
    table: Table,
    position: CursorPosition,
    /// A reader at `position`, unless the cursor was moved or a read failed or was canceled.
    reader: Option<PartReader>,
}

impl ChunkCursor {
    pub(crate) fn new(
        worker: &BackupWorker,
        repository: &BackupRepository,
        chain: &PartChain,
        table: Table,
    ) -> ChunkCursor {
        ChunkCursor {
            env: Arc::clone(&worker.ownership.env),
            repository: repository.clone(),
            chain: Arc::new(chain.clone()),
            table,
            position: CursorPosition::default(),
            reader: None,
        }
    }

    /// Returns the next rows of one chunk: about 1 MiB at most, or a single larger row.
    pub(crate) async fn next_batch(&mut self) -> Result<Option<ChunkRows>, BackupJobError> {
        let mut reader = self.reader.take().unwrap_or_else(|| {
            let has_elements = self.table == Table::Elements;
            PartReader::new(&self.repository, Arc::clone(&self.chain), has_elements, self.position)
        });
        let read = move || reader.next_batch().map(|batch| (batch, reader));
        let (batch, reader) = run_blocking(&*self.env, read).await?;
        self.position = reader.position();
        self.reader = Some(reader);
        Ok(batch)
    }

    /// Returns the position of the next batch.
    pub(crate) fn position(&self) -> CursorPosition {
        self.position
    }

    /// Continues at an earlier result of [`Self::position`].
    pub(crate) fn seek(&mut self, position: CursorPosition) {
        if position != self.position {
            self.position = position;
            self.reader = None;
        }
    }
}
