//! The table of actions: the procedures of the operator guides, and the faults.
//!
//! An action starts in a healthy cluster with a node in each region, and must lead back to one.

mod backups;
pub(crate) mod faults;
mod keyspaces;
mod maintenance;
mod membership;
mod recovery;
mod restore_to_time;
mod security;

use anyhow::Result;

use self::faults::Fault;
use crate::operator::Operator;

#[derive(Clone, Copy)]
pub(crate) enum Steps {
    /// A procedure during which a fault may occur.
    Procedure(fn(&mut Operator) -> Result<()>),
    /// A procedure whose guide requires that no further node fails.
    Exclusive(fn(&mut Operator) -> Result<()>),
    Fault(Fault),
}

#[derive(Clone, Copy)]
pub(crate) struct Action {
    pub(crate) name: &'static str,
    pub(crate) steps: Steps,
    /// Whether the action keeps every process and every replica in place, and adds little data.
    pub(crate) is_steady: bool,
    /// Whether a replica loses its journal, or is replaced by one with a new journal.
    pub(crate) discards_log: bool,
}

impl Action {
    const fn steady(self) -> Self {
        Action { is_steady: true, ..self }
    }

    const fn discarding_log(self) -> Self {
        Action { discards_log: true, ..self }
    }
}

const fn procedure(name: &'static str, run: fn(&mut Operator) -> Result<()>) -> Action {
    Action { name, steps: Steps::Procedure(run), is_steady: false, discards_log: false }
}

const fn exclusive(name: &'static str, run: fn(&mut Operator) -> Result<()>) -> Action {
    Action { name, steps: Steps::Exclusive(run), is_steady: false, discards_log: false }
}

const fn fault(name: &'static str, fault: Fault) -> Action {
    Action { name, steps: Steps::Fault(fault), is_steady: false, discards_log: false }
}

pub(crate) const HEALTH_PROBE: Action = exclusive("health-probe", crate::health::probe);

pub(crate) const ACTIONS: &[Action] = &[
    procedure("upgrade", maintenance::upgrade),
    procedure("drain", maintenance::drain).steady(),
    procedure("change-engine", maintenance::change_engine),
    procedure("compact-engine", maintenance::compact_engine),
    procedure("repair", maintenance::repair).steady(),
    procedure("transfer-leader", maintenance::transfer_leader).steady(),
    procedure("inspect", maintenance::inspect).steady(),
    procedure("add-node", membership::add_node),
    procedure("decommission", membership::decommission).discarding_log(),
    procedure("remove-node", membership::remove_node).discarding_log(),
    procedure("replace-node", membership::replace_node).discarding_log(),
    procedure("replace-disk", membership::replace_disk).discarding_log(),
    procedure("change-replicas", keyspaces::change_replicas),
    procedure("export-import", keyspaces::export_and_import).steady(),
    procedure("backup", backups::create_and_verify).steady(),
    procedure("schedule-backups", backups::schedule).steady(),
    procedure("restore-copy", backups::restore_copy),
    procedure("restore-keyspace", backups::restore_keyspace),
    procedure("restore-to-time", restore_to_time::run),
    procedure("reshard", backups::reshard),
    procedure("undrop", backups::drop_and_undrop),
    exclusive("restore-cluster", backups::restore_cluster),
    procedure("take-images", recovery::take_images).steady(),
    procedure("restore-node-image", recovery::restore_node_image).discarding_log(),
    exclusive("restore-all-images", recovery::restore_all_images),
    procedure("lose-engine", recovery::lose_engine).discarding_log(),
    procedure("corrupt-disk", recovery::corrupt_disk).discarding_log(),
    exclusive("lose-region", recovery::lose_region).discarding_log(),
    exclusive("lose-majority", recovery::lose_majority),
    procedure("rotate-ca", security::rotate_ca),
    procedure("rotate-keys", security::rotate_keys).steady(),
    procedure("manage-users", security::manage_users).steady(),
    exclusive("block-node", security::block_node).steady(),
    exclusive("kill-all", recovery::kill_all),
    HEALTH_PROBE,
    fault("kill", faults::kill),
    fault("pause", faults::pause).steady(),
    fault("partition", faults::partition).steady(),
    fault("cut-link", faults::cut_link).steady(),
    fault("full-disk", faults::full_disk).steady(),
    fault("stalled-disk", faults::stalled_disk).steady(),
    fault("failed-disk", faults::failed_disk),
];
