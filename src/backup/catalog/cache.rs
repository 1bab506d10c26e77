//! Keeps destinations open between tasks, with their connections, credentials and summaries.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::catalog::error::RepositoryError;
use crate::catalog::repository::BackupRepository;
use crate::encryption::BackupKeys;

/// How many destinations are kept.
const MAX_DESTINATIONS: usize = 16;

/// How long a store is used. It renews temporary credentials by itself, but reads files with access
/// keys and certificates only when it is opened.
const MAX_STORE_AGE_MS: u64 = 60_000;

/// The destinations that a node has used recently.
#[derive(Default)]
pub struct RepositoryCache(Mutex<BTreeMap<String, OpenRepository>>);

#[derive(Clone)]
struct OpenRepository {
    repository: BackupRepository,
    opened_ms: u64,
}

impl RepositoryCache {
    /// Like [`BackupRepository::open`], but reuses what earlier calls have opened and read.
    pub fn open(
        &self,
        destination: &str,
        keys: BackupKeys,
        now_ms: u64,
    ) -> Result<BackupRepository, RepositoryError> {
        let cached = self.0.lock().get(destination).cloned();
        // Other keys may be unable to read the files of the cached summaries.
        let cached = cached.filter(|it| it.repository.keys.fingerprint() == keys.fingerprint());
        if let Some(OpenRepository { repository, opened_ms }) = &cached
            && now_ms.abs_diff(*opened_ms) < MAX_STORE_AGE_MS
            && !repository.store.needs_reopening()
        {
            return Ok(repository.clone());
        }
        let mut repository = BackupRepository::open(destination, keys)?;
        if let Some(cached) = cached {
            repository.summaries = Arc::clone(&cached.repository.summaries);
        }
        let opened = OpenRepository { repository: repository.clone(), opened_ms: now_ms };
        let mut all = self.0.lock();
        all.insert(destination.to_owned(), opened);
        if all.len() > MAX_DESTINATIONS {
            let oldest =
                all.iter().min_by_key(|(_, it)| it.opened_ms).map(|(name, _)| name.clone());
            all.retain(|name, _| Some(name) != oldest.as_ref());
        }
        Ok(repository)
    }
}
