//! Hidden keyspaces, and how they get a name or lose it.
//!
//! See `docs/internals/backups.md`.
//!
//! A keyspace is hidden while a restore fills it, and while it is in the trash. It gets a name through
//! a [`Takeover`], which restricts the keyspace that has the name until the two are swapped.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::cluster::compatibility::ProtocolVersion;
use crate::cluster::system::keyspace::Keyspace;
use crate::cluster::system::restore_target::RestoreTarget;
use crate::types::{KeyspaceId, NodeId};

/// How long a dropped or replaced keyspace stays in the trash.
pub const TRASH_RETENTION: Duration = Duration::from_secs(24 * 3600);

/// Precedes the ID in the name of a hidden keyspace. No other name can contain it.
pub const HIDDEN_SEPARATOR: char = '~';

/// What the replicas of a keyspace do for clients. Later levels are stricter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Access {
    /// They serve reads and writes.
    #[default]
    Open,
    /// They reject writes.
    ReadOnly,
    /// They reject reads and writes.
    Sealed,
}

/// The access level of a keyspace, which the system group derives from the rest of its state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessSetting {
    /// What replicas must enforce.
    pub level: Access,
    /// Increases with every change of the level. It is 0 if the keyspace has always been open.
    pub generation: u64,
}

/// Why a keyspace has no name that clients can use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Hidden {
    /// It does not have all of its rows yet. Without a [`Takeover`], the fill has stopped.
    Filling(Fill),
    /// It was dropped or replaced.
    Trash(Trashed),
}

/// How a hidden keyspace is being filled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fill {
    /// The backup and its location, or `None` if only the number of shards changes.
    pub backup: Option<String>,
    /// No row of the fill is dated before this Unix millisecond.
    pub started_ms: u64,
    /// See [`RestoreTarget::reinstate_grants`].
    pub(super) reinstate_grants: bool,
    /// The [run](Runner::run) that created the keyspace.
    pub(super) run: u64,
}

/// A keyspace's stay in the trash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trashed {
    /// When it was dropped or replaced, in Unix milliseconds.
    pub since_ms: u64,
}

impl Trashed {
    /// Returns the Unix millisecond from which the keyspace is purged.
    pub fn purge_ms(&self) -> u64 {
        self.since_ms.saturating_add(TRASH_RETENTION.as_millis() as u64)
    }
}

/// Identifies one attempt of a command, and the node that coordinates it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Runner {
    /// A random ID.
    pub run: u64,
    /// The coordinating node.
    pub node: NodeId,
}

/// A running attempt to give a name to a hidden keyspace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Takeover {
    /// The attempt, which may cover several keyspaces.
    pub runner: Runner,
    /// The name that the keyspace will get.
    pub name: String,
    /// The keyspace that has the name now.
    pub replaces: Option<KeyspaceId>,
    /// The level to which that keyspace is restricted.
    pub restriction: Access,
}

/// A keyspace to fill.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FillTarget {
    /// The name and the settings. If it `replaces` a keyspace, that keyspace's settings apply instead,
    /// apart from the number of shards.
    pub settings: RestoreTarget,
    /// The keyspace that has the name. The command is rejected if that is no longer true.
    pub replaces: Option<KeyspaceId>,
    /// Whether that keyspace is a source of rows, and must be read-only meanwhile.
    pub reads_current: bool,
}

/// A command that hides a keyspace, names it, or restricts it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs, reason = "the variants are documented, and the field names are clear")]
pub enum LifecycleCommand {
    /// Moves a keyspace to the trash, and discards a fill for its name.
    Trash { name: String, now_ms: u64 },
    /// Gives an unused name to a keyspace in the trash.
    Undrop { keyspace: KeyspaceId, name: String },
    /// Deletes a keyspace that is still in the trash since `since_ms`.
    Purge { keyspace: KeyspaceId, since_ms: u64 },
    /// Sets [`Keyspace::read_only`].
    SetReadOnly { name: String, read_only: bool },
    /// Creates a hidden keyspace for each target, and discards earlier fills for their names.
    BeginFill {
        runner: Runner,
        backup: Option<String>,
        started_ms: u64,
        targets: Vec<FillTarget>,
        /// If a command starts over, its previous run, which must not have been aborted or taken over.
        previous_run: Option<u64>,
    },
    /// Starts to replace a keyspace with one from the trash.
    BeginUndrop { runner: Runner, keyspace: KeyspaceId, replaces: KeyspaceId },
    /// Seals the keyspaces that a run replaces.
    Seal { run: u64 },
    /// Names the keyspaces of a run, and moves those that they replace to the trash. `request_id`
    /// identifies the operator's request, and is the same in all of its runs.
    Swap { run: u64, request_id: u64, now_ms: u64 },
    /// Ends a run without a swap, which lifts its restrictions. Its keyspaces stay hidden.
    Stop { run: u64 },
    /// Discards the fills for these names. Names without one are ignored.
    AbortFill { names: BTreeSet<String> },
}

impl LifecycleCommand {
    /// The protocol version that introduced these commands.
    pub const SINCE: ProtocolVersion = ProtocolVersion(2);
}

impl Keyspace {
    /// Returns the name that a hidden keyspace had or is filled for, and otherwise the name.
    pub fn public_name(&self) -> &str {
        self.name.split_once(HIDDEN_SEPARATOR).map_or(&self.name, |(name, _)| name)
    }

    /// Returns whether clients can name the keyspace.
    pub fn is_visible(&self) -> bool {
        self.hidden.is_none()
    }

    /// Returns the fill, unless the keyspace has all of its rows.
    pub fn fill(&self) -> Option<&Fill> {
        match &self.hidden {
            Some(Hidden::Filling(fill)) => Some(fill),
            _ => None,
        }
    }

    /// Returns the keyspace's stay in the trash, if it is there.
    pub fn trashed(&self) -> Option<&Trashed> {
        match &self.hidden {
            Some(Hidden::Trash(trashed)) => Some(trashed),
            _ => None,
        }
    }

    pub(super) fn hide(&mut self, hidden: Hidden) {
        self.name = format!("{}{HIDDEN_SEPARATOR}{}", self.public_name(), self.id.number());
        self.hidden = Some(hidden);
    }
}
