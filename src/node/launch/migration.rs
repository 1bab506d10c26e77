//! Moves a stopped node from one storage engine to the other.

use std::path::Path;

use crate::config::{EngineKind, StorageOptions};
use crate::node::context::start_error::StartError;
use crate::storage::disk::DiskFiles;
pub(crate) use crate::storage::engine_folder::Tally;
use crate::storage::engine_folder::{self, EngineFolder};

/// Has a data directory use the engine `to`, and tells what was copied; `None` if it has that
/// engine already. `progress` hears what has been copied so far.
///
/// # Errors
/// When a node runs on the directory, when it has no engine, or when an engine fails.
pub(crate) fn migrate(
    data_dir: &Path,
    to: EngineKind,
    progress: impl FnMut(Tally),
) -> Result<Option<Tally>, StartError> {
    let what = format!("cannot migrate {}", data_dir.display());
    let no_engine = || StartError::because(&what, "it is no data directory of a node".to_owned());
    let folder = data_dir.join(engine_folder::NAME);
    if !folder.exists() && !folder.with_extension("migrated").exists() {
        return Err(no_engine());
    }
    let _locked = DiskFiles::open(data_dir).map_err(|error| StartError::new(&what, &error))?;
    let folder = EngineFolder::of(data_dir, StorageOptions::default());
    let folder = folder.map_err(|error| StartError::new(&what, &error))?;
    let from = folder.kind().ok_or_else(no_engine)?;
    let copied = (from != to).then(|| folder.migrate((from, to), progress));
    copied.transpose().map_err(|error| StartError::new(&what, &error))
}
