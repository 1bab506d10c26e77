//! What a shard does for clients: its access level, and whether a restore is loading it.
//!
//! The level is replicated state, so it applies in log order. No command that follows a change can
//! evade it, whichever leader has proposed that command. See `docs/internals/backups.md`.
//!
//! Garbage collection of elements pauses until the shard is opened, and while it is read-only.

use crate::cluster::system::lifecycle::{Access, AccessSetting};
use crate::codec::{codec_enum, codec_structs};
use crate::plant;
use crate::shard::command::SessionTag;
use crate::shard::digest::StateDigest;
use crate::shard::session_watermarks::MAX_START_LEAD_MS;
use crate::types::{Revision, RowData};

/// The replicated access state of a shard. It has its default value unless the keyspace has been
/// restricted or restored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AccessState {
    /// The latest access level that the shard has applied.
    pub setting: AccessSetting,
    /// Whether rows have been [loaded](crate::shard::load), and the shard has not been opened yet.
    pub is_loading: bool,
    /// Clients see an older row as if it had this version, which is above all versions in the
    /// keyspace that this one has replaced. It is 0 until the shard is opened.
    pub version_floor: Revision,
}

codec_structs! {
    AccessState { setting, is_loading, version_floor }
    AccessSetting { level, generation }
}

codec_enum! { Access {
    0 => (Access::Open);
    1 => (Access::ReadOnly);
    2 => (Access::Sealed);
} }

impl AccessState {
    /// Returns whether clients may read.
    pub fn allows_reads(&self) -> bool {
        plant!(SealedShardRead, return true);
        self.setting.level != Access::Sealed
    }

    /// Returns whether clients may write.
    pub fn allows_writes(&self) -> bool {
        plant!(ReadOnlyShardWritten, return true);
        self.setting.level == Access::Open
    }

    /// Returns whether the leader may reclaim garbage and evict keys. Reclaiming changes the rows of
    /// live collections, so it must not run while they are being copied or loaded.
    pub fn allows_reclaiming(&self) -> bool {
        self.setting.level == Access::Open && !self.is_loading
    }

    /// Returns whether the shard has ever been opened after a restore.
    pub fn was_opened(&self) -> bool {
        self.version_floor > Revision::default()
    }

    /// Returns whether the shard accepts loaded rows.
    pub(super) fn allows_loading(&self) -> bool {
        plant!(LoadAfterOpen, return true);
        self.setting.level == Access::Open && !self.was_opened()
    }

    /// Returns `record` with the version that clients see.
    pub fn apply_floor_to_record(&self, record: RowData) -> RowData {
        RowData { version: record.version.max(self.version_floor.into()), ..record }
    }

    /// Returns the protocol version that is needed to store this state.
    pub(super) fn protocol_version(&self) -> u32 {
        if *self == AccessState::default() { 1 } else { 2 }
    }

    /// Changes the level, unless a later one has been applied. A leader with outdated cluster
    /// metadata therefore cannot undo a change.
    pub(super) fn apply_setting(&mut self, setting: AccessSetting) {
        if setting.generation > self.setting.generation {
            self.setting = setting;
        }
    }

    /// Ends loading permanently. A duplicate changes no version, even if clients use the shard by then.
    pub(super) fn open(&mut self, version_floor: Revision) {
        self.is_loading = false;
        self.version_floor = self.version_floor.max(version_floor).max(Revision(1));
    }

    /// Returns whether the session may have written to the keyspace that this one has replaced. A
    /// shard from the trash can know such a session, but not those writes.
    pub(super) fn predates_opening(&self, tag: SessionTag) -> bool {
        self.was_opened() && tag.started_ms <= self.version_floor.wall_ms() + MAX_START_LEAD_MS
    }

    /// Returns the state's part of the shard's digest, which is empty by default.
    pub(super) fn digest(&self) -> StateDigest {
        let AccessSetting { level, generation } = self.setting;
        if generation == 0 && !self.was_opened() {
            return StateDigest::default();
        }
        let digest = StateDigest::of_fields([level as u64, generation, self.version_floor.0]);
        StateDigest { rows: 0, ..digest }
    }
}
