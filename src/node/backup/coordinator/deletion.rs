//! Deletes a backup through all members.

use coterie_backup::catalog::check_deletable;

use crate::backup::coordinator::BackupCoordinator;
use crate::backup::coordinator::error::BackupError;
use crate::backup::{BackupFileJob, BackupJob};

/// Deletes a backup, unless another one may depend on it.
pub(crate) async fn delete_backup(
    coordinator: &BackupCoordinator<'_>,
    name: &str,
) -> Result<(), BackupError> {
    if coordinator.list_files(name).await?.is_empty() {
        let destination = coordinator.destination.to_owned();
        return Err(BackupError::UnknownBackup { destination, name: name.to_owned() });
    }
    check_deletable(&coordinator.list_backups().await?, name)?;
    delete_files(coordinator, name).await
}

/// Deletes the files of a backup that has no dependents. Each member checks for itself that the
/// directory is a backup, because the same path may hold something else on another machine.
pub(crate) async fn delete_files(
    coordinator: &BackupCoordinator<'_>,
    name: &str,
) -> Result<(), BackupError> {
    let delete = BackupJob::Files(BackupFileJob::DeleteBackup { backup: name.to_owned() });
    let results = coordinator.tasks.run_task_on_all_members::<bool>(&delete).await?;
    if results.into_values().any(|found| found) {
        return Ok(());
    }
    let destination = coordinator.destination.to_owned();
    Err(BackupError::NotABackup { destination, name: name.to_owned() })
}
