//! Backups, and the ways to restore one. All backups share a destination, so incremental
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

/// Restores a keyspace that is in use, in place or after dropping it.
pub(super) fn restore_keyspace(operator: &mut Operator) -> Result<()> {
    let Backup { name, period } = create(operator)?;
    let (keyspace, _) = operator.rng.pick(KEYSPACES);
    let flag = operator.rng.pick(&[None, Some("--replace"), Some("--overwrite --yes")]);
    let restore = format!("restore BACKUPS --name {name} -k {keyspace}");
    operator.roll_back(rollback_of(keyspace, period.start), |operator| {
        if let Some(flag) = flag {
            operator.run(&format!("{restore} {flag}"))?;
            return operator.purge_trash();
        }
        operator.drop_keyspace(keyspace)?;
        operator.run_once(&restore, "already exists")
    })
}

/// Changes the number of shards of the bank, which loses no write.
pub(super) fn reshard(operator: &mut Operator) -> Result<()> {
    let current = operator.run_json("keyspace list bank")?["shards"].as_u64();
    let current = current.context("the bank has no number of shards")?;
    // A change to the current number would do nothing.
    let mut counts: Vec<u64> = vec![2, 4, 8];
    counts.retain(|count| *count != current);
    let shards = operator.rng.pick(&counts);
    operator.roll_back(rollback_of("bank", OPEN_END), |operator| {
        operator.run(&format!("keyspace alter bank --shards {shards} --yes"))?;
        operator.wait_for("the bank has its new shards", || {
            let actual = operator.run_json("keyspace list bank")?["shards"].as_u64();
            ensure!(actual == Some(shards), "it has {actual:?} instead of {shards}");
            Ok(())
        })?;
        operator.purge_trash()
    })
}

/// Drops a keyspace that is in use and brings it back, which loses no write.
pub(super) fn drop_and_undrop(operator: &mut Operator) -> Result<()> {
    let (keyspace, _) = operator.rng.pick(KEYSPACES);
    operator.roll_back(rollback_of(keyspace, OPEN_END), |operator| {
        operator.run_once(&format!("keyspace drop {keyspace} --yes"), "does not exist")?;
        operator.run_once(&format!("keyspace undrop {keyspace}"), "the trash has no")
    })
}

fn rollback_of(keyspace: &str, kept_before: Duration) -> Rollback {
    Rollback { keyspace: Some(keyspace.to_owned()), is_atomic: true, ..Rollback::to(kept_before) }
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
