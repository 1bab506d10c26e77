//! The backups at a destination: listing, selecting and deleting them.

mod cache;
mod error;
mod listing;
mod names;
mod repository;
mod retention;
mod selection;

pub use self::cache::RepositoryCache;
pub use self::error::RepositoryError;
pub(crate) use self::error::file_error;
pub use self::listing::{BackupCatalog, backup_lineage, is_dated_in_future};
pub use self::names::{backup_name_for_time, format_time, parse_time, scheduled_backup_name};
pub use self::repository::BackupRepository;
pub use self::retention::{RetentionPlan, RetentionPolicy, check_deletable, plan_retention};
pub use self::selection::{
    BackupQuery, Selection, add_note, backups_to_verify, latest_backup_by_keyspace, note_verified,
    select_backup,
};

#[cfg(test)]
mod tests;
