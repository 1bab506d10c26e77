//! Adding, removing and replacing nodes. The cluster always has three to five members afterward.

use std::time::Duration;

use anyhow::Result;

use crate::machine::Machine;
use crate::operator::Operator;

const MAX_MEMBERS: usize = 5;

pub(super) fn add_node(operator: &mut Operator) -> Result<()> {
    let new = pick_spare(operator)?;
    if operator.rng.chance(500) {
        return operator.add_nodes(&[new]);
    }
    operator.start_new_node(new, "manual")?;
    operator.wait_for_state(new, "up")?;
    operator.run(&format!("cluster plan --join {}", new.name))?;
    operator.run_once(&format!("cluster join {} --wait", new.name), "already")
}

pub(super) fn decommission(operator: &mut Operator) -> Result<()> {
    let old = pick_redundant_member(operator)?;
    operator.forget(old);
    operator.run(&format!("cluster plan --leave {}", old.name))?;
    retire(operator, old, &format!("cluster leave {} --wait", old.name))
}

pub(super) fn remove_node(operator: &mut Operator) -> Result<()> {
    let old = pick_redundant_member(operator)?;
    operator.destroy(old)?;
    operator.remove(old, "--wait")
}

/// Replaces a node that is either running or permanently lost.
pub(super) fn replace_node(operator: &mut Operator) -> Result<()> {
    let new = pick_spare(operator)?;
    let old = operator.members_in(new.region)[0];
    let is_lost = operator.rng.chance(500);
    if is_lost {
        operator.destroy(old)?;
        operator.wait_for_state(old, "down")?;
    }
    operator.forget(old);
    operator.start_new_node(new, "manual")?;
    operator.wait_for_state(new, "up")?;
    let command = format!("cluster replace {} {} --wait", old.name, new.name);
    if is_lost { operator.run_once(&command, "no member") } else { retire(operator, old, &command) }
}

/// Brings a node back with an empty disk, under the same name and address.
pub(super) fn replace_disk(operator: &mut Operator) -> Result<()> {
    let machine = operator.pick_member();
    operator.destroy(machine)?;
    operator.remove(machine, "--allow-fewer-replicas")?;
    operator.add_nodes(&[machine])
}

/// Runs the command that makes a node leave the cluster, and then stops the node.
fn retire(operator: &Operator, old: &Machine, command: &str) -> Result<()> {
    let timeline = &operator.cluster.timeline;
    let started = timeline.now();
    timeline.records().departures.push(started..Duration::MAX);
    operator.run_once(command, "no member")?;
    let ended = timeline.now();
    if let Some(departure) = timeline.records().departures.last_mut() {
        departure.end = ended;
    }
    operator.run("cluster transfers --watch")?;
    operator.publish_access()?;
    old.stop()?;
    old.erase_disk()
}

/// Returns an unused machine. If the cluster is at its largest, a node leaves first.
fn pick_spare<'a>(operator: &mut Operator<'a>) -> Result<&'a Machine> {
    if operator.members.len() == MAX_MEMBERS {
        decommission(operator)?;
    }
    let mut spares: Vec<&Machine> = operator.cluster.machines.iter().collect();
    spares.retain(|machine| operator.members.iter().all(|member| member.name != machine.name));
    Ok(operator.rng.pick(&spares))
}

/// Returns a member whose region has another one. If there is none, a node joins first.
pub(super) fn pick_redundant_member<'a>(operator: &mut Operator<'a>) -> Result<&'a Machine> {
    loop {
        let mut candidates = operator.members.clone();
        candidates.retain(|member| operator.members_in(member.region).len() > 1);
        if !candidates.is_empty() {
            return Ok(operator.rng.pick(&candidates));
        }
        add_node(operator)?;
        operator.wait_until_healthy()?;
    }
}
