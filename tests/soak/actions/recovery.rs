//! Recovery from old disk images, and from the loss of an engine, a region or a majority.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use coterie_test_support::corruption::{flip_bit, random_used_offset, zero_block};
use coterie_test_support::disk::list_files;

use crate::cluster::elements;
use crate::machine::Machine;
use crate::operator::Operator;
use crate::timeline::Rollback;
use crate::workloads::RETENTION;

/// The minimum age of an image when it is restored, so that the node forgets some writes.
const MIN_IMAGE_AGE: Duration = Duration::from_secs(5);

/// Takes disk images of all members, which a later action may restore.
pub(super) fn take_images(operator: &mut Operator) -> Result<()> {
    operator.run("cluster transfers --watch")?;
    operator.images_taken = Some(operator.cluster.timeline.now());
    operator.members.iter().try_for_each(|member| member.take_image())
}

/// Takes images unless there are usable ones, and returns the time of the earliest.
fn usable_images(operator: &mut Operator) -> Result<Duration> {
    loop {
        let now = operator.cluster.timeline.now();
        if let Some(taken) = operator.images_taken.filter(|&taken| now < taken + RETENTION / 2) {
            return Ok(taken);
        }
        take_images(operator)?;
        operator.cluster.timeline.sleep(MIN_IMAGE_AGE)?;
    }
}

/// Rolls one node back. The other replicas have every write, so none may be lost.
pub(super) fn restore_node_image(operator: &mut Operator) -> Result<()> {
    usable_images(operator)?;
    let machine = operator.pick_member();
    machine.stop()?;
    machine.restore_image()?;
    machine.start();
    operator.cluster.wait_ready(machine)
}

pub(super) fn restore_all_images(operator: &mut Operator) -> Result<()> {
    let taken = usable_images(operator)?;
    operator.roll_back(Rollback::to(taken), |operator| {
        let members = &operator.members;
        members.iter().try_for_each(|member| member.kill())?;
        members.iter().try_for_each(|member| member.restore_image())?;
        members.iter().for_each(|member| member.start());
        members.iter().try_for_each(|member| operator.wait_for_state(member, "up"))?;
        recover_groups(operator)
    })
}

/// Runs a forced recovery until there is nothing left to recover.
fn recover_groups(operator: &Operator) -> Result<()> {
    operator.wait_for("there is nothing to recover", || {
        let result = operator.run_json("raft recover --yes")?;
        operator.cluster.timeline.log(&result);
        ensure!(elements(&result["recovered"]).is_empty(), "{result}");
        Ok(())
    })
}

/// Deletes the engine's files of one node, which must refill itself from the other replicas.
pub(super) fn lose_engine(operator: &mut Operator) -> Result<()> {
    let machine = operator.pick_member();
    machine.kill()?;
    fs::remove_dir_all(machine.disk.data.join("engine"))?;
    machine.start();
    wait_for_refill(operator, machine)
}

/// Flips bits and zeroes blocks in the WAL or the engine of one node, which must repair itself.
pub(super) fn corrupt_disk(operator: &mut Operator) -> Result<()> {
    const FAULTS: usize = 10;
    let machine = operator.pick_member();
    machine.kill()?;
    let directory = machine.disk.data.join(operator.rng.pick(&["engine", "engine", "wal"]));
    let files = list_files(&directory).into_iter().map(|file| directory.join(file));
    let files = files.filter(|file| file.extension().is_none_or(|it| it != "new"));
    let largest = files.max_by_key(|file| file.metadata().map_or(0, |it| it.len()));
    let file = largest.unwrap_or(directory);
    for corrupt in [flip_bit, zero_block].repeat(FAULTS / 2) {
        corrupt(&file, random_used_offset(&file, &mut operator.rng)?)?;
    }
    machine.start();
    // The LSM engine finds corruption only when it reads the block, and then restarts the node.
    operator.run("repair --full")?;
    wait_for_refill(operator, machine)
}

fn wait_for_refill(operator: &mut Operator, machine: &Machine) -> Result<()> {
    operator.wait_for_ok("the node has refilled", |ignored| {
        operator.cluster.check_ok(machine, &[ignored, &["data_lost"]].concat())
    })?;
    // Only a restart clears the warning.
    operator.restart(machine)
}

/// Loses a region with its disks, and adds it again. The other regions have every write.
pub(super) fn lose_region(operator: &mut Operator) -> Result<()> {
    let region = operator.pick_member().region;
    let lost = operator.members_in(region);
    lost.iter().try_for_each(|machine| operator.destroy(machine))?;
    lost.iter().try_for_each(|machine| operator.wait_for_state(machine, "down"))?;
    lost.iter().try_for_each(|machine| operator.remove(machine, "--force"))?;
    operator.run("cluster transfers --watch")?;
    operator.add_nodes(&lost)
}

/// Loses two regions with their disks, and recovers from the replicas in the third.
pub(super) fn lose_majority(operator: &mut Operator) -> Result<()> {
    // After a repair, every replica has the writes that were acknowledged before it.
    let repaired = operator.cluster.timeline.now();
    operator.run("repair")?;
    let surviving_region = operator.pick_member().region;
    let mut lost: Vec<&Machine> = operator.members.clone();
    lost.retain(|machine| machine.region != surviving_region);
    operator.roll_back(Rollback::to(repaired), |operator| {
        lost.iter().try_for_each(|machine| operator.destroy(machine))?;
        lost.iter().try_for_each(|machine| operator.wait_for_state(machine, "down"))?;
        recover_groups(operator)?;
        lost.iter().try_for_each(|machine| operator.remove(machine, "--force"))?;
        recover_groups(operator)?;
        operator.run("cluster transfers --watch")?;
        operator.add_nodes(&lost)
    })
}

/// Kills all nodes at once, and starts them again.
pub(super) fn kill_all(operator: &mut Operator) -> Result<()> {
    operator.members.iter().try_for_each(|member| member.kill())?;
    operator.members.iter().for_each(|member| member.start());
    Ok(())
}
