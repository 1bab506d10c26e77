//! Backups, and the three ways to restore one. All backups share a destination, so incremental
//! ones build on backups from before any other action.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::cluster::elements;
use crate::operator::Operator;
use crate::timeline::{OPEN_END, Rollback};
use crate::workloads::KEYSPACES;

struct Backup {
    name: String,
    period: Range<Duration>,
}

fn create(operator: &mut Operator) -> Result<Backup> {
    let started = operator.cluster.timeline.now();
    let name = format!("at-{}", started.as_millis());
    let kind = if operator.rng.chance(750) { "--incremental" } else { "" };
    // A retry under the same name resumes the backup.
    operator
        .run_once(&format!("backup create BACKUPS --name {name} {kind}"), "already contains")?;
    Ok(Backup { name, period: started..operator.cluster.timeline.now() })
}

pub(super) fn create_and_verify(operator: &mut Operator) -> Result<()> {
    let name = create(operator)?.name;
    let verify = format!("backup verify BACKUPS --name {name}");
    operator.run(&verify)?;
    operator.run(&format!("{verify} --offline --backup-key-file backup.key"))?;
    if operator.rng.chance(250) {
        operator.run_once(&format!("backup delete BACKUPS {name}"), "no backup")?;
    }
    Ok(())
}

/// Creates a schedule, waits for its first backup, and removes the schedule.
pub(super) fn schedule(operator: &mut Operator) -> Result<()> {
    let complete_backups = || -> Result<Vec<String>> {
        let list = operator.run_json("backup list BACKUPS")?;
        let complete =
            elements(&list["backups"]).iter().filter(|entry| entry["completed_ms"].is_u64());
        Ok(complete.map(|backup| backup["name"].to_string()).collect())
    };
    let earlier = complete_backups()?;
    operator.run("backup schedule BACKUPS --every 1m --keep 2 --full-every 2")?;
    operator.wait_for("a scheduled backup completes", || {
        operator.cluster.timeline.sleep(Duration::from_secs(2))?;
        ensure!(complete_backups()?.iter().any(|name| !earlier.contains(name)), "none is listed");
        Ok(())
    })?;
    operator.run_once("backup schedule BACKUPS --drop", "does not exist")?;
    operator.run("backup verify BACKUPS").map(drop)
}

/// Restores each keyspace next to the original, and lets its workload check the copy.
pub(super) fn restore_copy(operator: &mut Operator) -> Result<()> {
    let Backup { name, period } = create(operator)?;
    let workloads = operator.workloads.as_ref().context("the workloads are not running")?;
    for (keyspace, _) in KEYSPACES {
        let copy = format!("{keyspace}-copy");
        let restore = format!("restore BACKUPS --name {name} -k {keyspace} --into {copy}");
        operator.run_once(&restore, "already exists")?;
        workloads.verify_copy(keyspace, &copy, period.clone());
        // Keep a copy that is wrong.
        operator.cluster.timeline.check_running()?;
        operator.drop_keyspace(&copy)?;
    }
    Ok(())
}

/// Restores a keyspace that is in use, either over its rows or after dropping it.
pub(super) fn restore_keyspace(operator: &mut Operator) -> Result<()> {
    let Backup { name, period } = create(operator)?;
    let (keyspace, flags) = operator.rng.pick(KEYSPACES);
    let overwrites = operator.rng.chance(500);
    // In a quorum keyspace, the newest write wins over the backup, so only watches may be lost.
    let kept_before =
        if overwrites && !flags.contains(&"strong") { OPEN_END } else { period.start };
    let restore = format!("restore BACKUPS --name {name} -k {keyspace}");
    let rollback = Rollback {
        keyspace: Some(keyspace.to_owned()),
        is_atomic: true,
        ..Rollback::to(kept_before)
    };
    operator.roll_back(rollback, |operator| {
        if overwrites {
            return operator.run(&format!("{restore} --overwrite")).map(drop);
        }
        operator.drop_keyspace(keyspace)?;
        operator.run_once(&restore, "already exists")
    })
}

/// Loses all nodes, and restores into a new cluster at the same addresses.
pub(super) fn restore_cluster(operator: &mut Operator) -> Result<()> {
    let Backup { name, period } = create(operator)?;
    operator.roll_back(Rollback { is_atomic: true, ..Rollback::to(period.start) }, |operator| {
        operator.members.clone().iter().try_for_each(|member| operator.destroy(member))?;
        operator.bootstrap()?;
        operator.run_once(&format!("restore BACKUPS --name {name}"), "already exists")?;
        operator.run(&format!("restore BACKUPS --name {name} --users"))?;
        operator.token = operator.run("token create app")?;
        Ok(())
    })
}
