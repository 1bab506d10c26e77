//! Restoring to a time, with each option for an existing keyspace.
//!
//! The models of the workloads also accept a restore in place that changes nothing. This action
//! therefore has a keyspace of its own, whose exact content is known after every step.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use coterie_backup::catalog::format_time;
use coterie_test_support::certificates::unix_time;
use serde_json::{Value, json};

use crate::operator::{Operator, SCRATCH_DIRECTORY};

/// Separates the time to restore from the backups before and after it.
const TIME_MARGIN: Duration = Duration::from_secs(1);

/// The keys and values of a keyspace.
type Rows = &'static [(&'static str, &'static str)];

const EARLIER: Rows = &[("changed", "old"), ("deleted", "old")];
const LATER: Rows = &[("added", "new"), ("changed", "new")];
const AFTER_MISSING: Rows = &[("added", "new"), ("changed", "new"), ("deleted", "old")];
const AFTER_OVERWRITE: Rows = &[("added", "new"), ("changed", "old"), ("deleted", "old")];

pub(super) fn run(operator: &mut Operator) -> Result<()> {
    // In the shared destination, these backups would become the bases of incremental ones.
    let destination = operator.cluster.dir.join(SCRATCH_DIRECTORY);
    for mode in ["quorum", "strong --shards 2"] {
        fs::create_dir(&destination)?;
        operator.run(&format!("keyspace create history --if-not-exists --mode {mode}"))?;
        let time = create_history(operator)?;
        check_restores(operator, &time).context(mode)?;
        operator.drop_keyspace("history")?;
        operator.purge_trash()?;
        fs::remove_dir_all(&destination)?;
    }
    Ok(())
}

/// Backs up [`EARLIER`] and then [`LATER`], and returns a time between the two backups.
fn create_history(operator: &Operator) -> Result<String> {
    let backup = "backup create SCRATCH -k history";
    import(operator, EARLIER)?;
    operator.run_once(&format!("{backup} --name earlier"), "already contains")?;
    operator.cluster.timeline.sleep(TIME_MARGIN)?;
    let time = format_time(u64::try_from(unix_time().as_millis())?);
    operator.cluster.timeline.sleep(TIME_MARGIN)?;
    import(operator, LATER)?;
    operator.run("delete deleted -k history")?;
    operator.run_once(&format!("{backup} --name later --incremental"), "already contains")?;
    Ok(time)
}

fn check_restores(operator: &Operator, time: &str) -> Result<()> {
    let restore = |flags: &str, expected: Rows| -> Result<()> {
        operator.run(&format!("restore SCRATCH -k history {flags}"))?;
        check_rows(operator, flags, expected)
    };
    // A retried restore adds another keyspace to the trash, so the original is selected by its ID.
    let id = operator.run_json("keyspace list history")?["keyspace_id"].as_u64();
    let id = id.context("the keyspace has no ID")?;
    restore(&format!("--at {time} --replace"), EARLIER)?;
    let undrop = format!("keyspace undrop history~{id} --replace --yes");
    operator.run_once(&undrop, "the trash has no")?;
    check_rows(operator, &undrop, LATER)?;
    restore(&format!("--at {time} --missing"), AFTER_MISSING)?;
    restore(&format!("--at {time} --overwrite --yes"), AFTER_OVERWRITE)?;
    // Without a time, the latest backup is restored.
    restore("--replace", LATER)
}

fn import(operator: &Operator, rows: Rows) -> Result<()> {
    let lines: Vec<String> =
        rows.iter().map(|(key, value)| json!({ "key": key, "value": value }).to_string()).collect();
    operator.run_with_input("import -k history", &lines.join("\n")).map(drop)
}

fn check_rows(operator: &Operator, step: &str, expected: Rows) -> Result<()> {
    let export = operator.run("export -k history")?;
    let rows: Vec<Value> = export.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    let found: Option<BTreeMap<&str, &str>> =
        rows.iter().map(|row| row["key"].as_str().zip(row["value"].as_str())).collect();
    let expected: BTreeMap<&str, &str> = expected.iter().copied().collect();
    ensure!(found.as_ref() == Some(&expected), "after `{step}`, expected {expected:?}:\n{export}");
    Ok(())
}
