//! Routine work on nodes that stay in the cluster.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::cluster::elements;
use crate::machine::Machine;
use crate::operator::Operator;

/// sled is compacted only if its files exceed three times its rows by 96 MiB. The rest is a margin
/// for the writes of the workloads.
const MIN_EXCESS_BYTES: u64 = 160 << 20;
const BALLAST_VALUE_BYTES: usize = 16 << 10;
const BALLAST_KEYS_PER_IMPORT: usize = 256;
/// Limits the ballast to 4 GiB.
const MAX_BALLAST_IMPORTS: usize = 1024;
/// The pause between two imports, so that they do not overload the nodes.
const BALLAST_PAUSE: Duration = Duration::from_millis(250);

/// Follows the steps of an upgrade, with the same binary.
pub(super) fn upgrade(operator: &mut Operator) -> Result<()> {
    operator.members.iter().try_for_each(|member| operator.restart(member))?;
    operator.run("cluster finalize").map(drop)
}

pub(super) fn drain(operator: &mut Operator) -> Result<()> {
    let name = &operator.pick_member().name;
    operator.run(&format!("node drain {name} --wait"))?;
    operator.cluster.timeline.sleep(Duration::from_secs(5))?;
    operator.run(&format!("node resume {name}")).map(drop)
}

/// Moves a node from the more common engine to the other, so that both stay in use.
pub(super) fn change_engine(operator: &mut Operator) -> Result<()> {
    let sled = members_with_engine(operator, "sled")?;
    let lsm = members_with_engine(operator, "lsm")?;
    let to_lsm = sled.len() > lsm.len() || (sled.len() == lsm.len() && operator.rng.chance(500));
    let machine = operator.rng.pick(if to_lsm { &sled } else { &lsm });
    let engine = if to_lsm { "lsm" } else { "sled" };
    machine.configure("engine", Some(engine));
    operator.restart(machine)?;
    // A node keeps its engine if a fault interferes with the copy, and retries at the next start.
    let _claim = machine.claim();
    if operator.status_of(machine)?["warnings"].to_string().contains("engine_rewrite_failed") {
        operator.restart(machine)?;
    }
    let actual = &operator.status_of(machine)?["engine"]["name"];
    ensure!(actual == engine, "{} uses {actual} instead of {engine}", machine.name);
    Ok(())
}

/// Restarts the sled nodes with `--compact-engine`. At least one must rewrite its files.
pub(super) fn compact_engine(operator: &mut Operator) -> Result<()> {
    if members_with_engine(operator, "sled")?.is_empty() {
        change_engine(operator)?;
    }
    let bloated = *members_with_engine(operator, "sled")?.first().context("no node uses sled")?;
    create_garbage(operator, bloated)?;
    let rewrites = || -> Result<usize> {
        Ok(fs::read_to_string(&bloated.log)?.matches("rewrote the storage engine").count())
    };
    let earlier = rewrites()?;
    for machine in members_with_engine(operator, "sled")? {
        let _claim = machine.claim();
        machine.configure("compact-engine", Some("true"));
        operator.restart(machine)?;
        machine.configure("compact-engine", None);
    }
    ensure!(rewrites()? > earlier, "{} has skipped the compaction", bloated.name);
    Ok(())
}

/// Fills and drops a keyspace, so that `machine` does not skip its compaction as useless.
fn create_garbage(operator: &mut Operator, machine: &Machine) -> Result<()> {
    let engine_size = |operator: &Operator, field: &str| -> Result<u64> {
        let status = operator.status_of(machine)?;
        status["engine"][field].as_u64().with_context(|| format!("the status lacks {field}"))
    };
    // The unused space that the previous rewrite has left does not count as garbage.
    let overhead = fs::read_to_string(machine.disk.data.join("engine/rewrite-overhead"));
    let overhead: u64 = overhead.unwrap_or_default().parse().unwrap_or(0);
    let stored_bytes = engine_size(operator, "stored_bytes")?;
    let target_bytes = 3 * stored_bytes + 2 * overhead + MIN_EXCESS_BYTES;

    operator.run("keyspace create ballast --if-not-exists")?;
    let bytes = operator.rng.random_bytes(BALLAST_VALUE_BYTES);
    let value: String = bytes.iter().map(|byte| char::from(b'a' + byte % 26)).collect();
    let mut imports = 0;
    while engine_size(operator, "file_bytes")? < target_bytes {
        ensure!(imports < MAX_BALLAST_IMPORTS, "the files of {} do not grow", machine.name);
        let lines: Vec<String> = (0..BALLAST_KEYS_PER_IMPORT)
            .map(|key| json!({ "key": format!("{imports}/{key}"), "value": value }).to_string())
            .collect();
        operator.run_with_input("import -k ballast", &lines.join("\n"))?;
        operator.cluster.timeline.sleep(BALLAST_PAUSE)?;
        imports += 1;
    }
    operator.drop_keyspace("ballast")?;
    operator.wait_for("the engine has dropped the ballast", || {
        let bytes = engine_size(operator, "stored_bytes")?;
        ensure!(bytes < stored_bytes + MIN_EXCESS_BYTES / 8, "it still stores {bytes} bytes");
        Ok(())
    })
}

fn members_with_engine<'a>(operator: &Operator<'a>, engine: &str) -> Result<Vec<&'a Machine>> {
    let mut found = Vec::new();
    for &member in &operator.members {
        if operator.status_of(member)?["engine"]["name"] == engine {
            found.push(member);
        }
    }
    Ok(found)
}

pub(super) fn repair(operator: &mut Operator) -> Result<()> {
    operator.run("repair").map(drop)
}

/// Moves the leadership of each Raft group to a random voter.
pub(super) fn transfer_leader(operator: &mut Operator) -> Result<()> {
    // The system group replaces a voter that is down, so its transfer must not race with a fault.
    let claims: Vec<_> = operator.cluster.machines.iter().map(Machine::claim).collect();
    operator.wait_until_healthy()?;
    transfer_groups(operator, |group| group == "system")?;
    drop(claims);
    transfer_groups(operator, |group| group != "system")
}

fn transfer_groups(operator: &mut Operator, is_selected: fn(&str) -> bool) -> Result<()> {
    let mut transfers = 0;
    for group in elements(&operator.run_json("raft status")?["groups"]) {
        let name = group["group"].as_str().context("a group has no name")?;
        let voters = elements(&group["replicas"]).iter().filter(|replica| replica["voter"] == true);
        let voters: Vec<&str> = voters.filter_map(|voter| voter["node_id"].as_str()).collect();
        if is_selected(name) {
            let target = operator.rng.pick(&voters);
            operator.run(&format!("raft transfer-leader {name} {target}"))?;
            transfers += 1;
        }
    }
    ensure!(transfers > 0, "`coterie raft status` lists no group to transfer");
    Ok(())
}

/// Uses the monitoring commands, changes a setting at runtime, and rotates the audit logs.
pub(super) fn inspect(operator: &mut Operator) -> Result<()> {
    for member in &operator.members {
        operator
            .wait_for("it has metrics", || operator.cluster.request(member, "GET", "/metrics"))?;
        if member.audit_log.exists() {
            fs::rename(&member.audit_log, member.audit_log.with_extension("audit.1"))?;
        }
    }
    let commands = [
        "config set anti-entropy-interval 2s --all",
        "status --verbose",
        "top --count 2",
        "events",
        "cluster members",
        "keyspace list",
        "config show --all",
        "config reset anti-entropy-interval --all",
    ];
    commands.iter().try_for_each(|command| operator.run(command).map(drop))
}
