//! Routine work on nodes that stay in the cluster.

use anyhow::{Context, Result, ensure};

use crate::cluster::elements;
use crate::machine::Machine;
use crate::operator::Operator;

/// Follows the steps of an upgrade, with the same binary.
pub(super) fn upgrade(operator: &mut Operator) -> Result<()> {
    operator.members.iter().try_for_each(|member| operator.restart(member))?;
    operator.run("cluster finalize").map(drop)
}

pub(super) fn drain(operator: &mut Operator) -> Result<()> {
    let name = &operator.pick_member().name;
    operator.run(&format!("node drain {name} --wait"))?;
    operator.cluster.timeline.sleep(std::time::Duration::from_secs(5))?;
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

pub(super) fn compact_engine(operator: &mut Operator) -> Result<()> {
    for machine in members_with_engine(operator, "sled")? {
        let _claim = machine.claim();
        machine.configure("compact-engine", Some("true"));
        operator.restart(machine)?;
        machine.configure("compact-engine", None);
    }
    Ok(())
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
    for group in elements(&operator.run_json("raft status")?["groups"]) {
        let name = group["group"].as_str().context("a group has no name")?;
        let voters = elements(&group["replicas"]).iter().filter(|replica| replica["voter"] == true);
        let voters: Vec<&str> = voters.filter_map(|voter| voter["node_id"].as_str()).collect();
        if is_selected(name) {
            let target = operator.rng.pick(&voters);
            operator.run(&format!("raft transfer-leader {name} {target}"))?;
        }
    }
    Ok(())
}

/// Uses the monitoring commands, changes a setting at runtime, and rotates the audit logs.
pub(super) fn inspect(operator: &mut Operator) -> Result<()> {
    for member in &operator.members {
        operator
            .wait_for("it has metrics", || operator.cluster.request(member, "GET", "/metrics"))?;
        if member.audit_log.exists() {
            std::fs::rename(&member.audit_log, member.audit_log.with_extension("audit.1"))?;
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
