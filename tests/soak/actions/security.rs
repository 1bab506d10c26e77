//! Rotating the CA, keys and tokens, and granting and blocking access.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::cluster::elements;
use crate::machine::{new_key, write_secret};
use crate::operator::Operator;

const EXIT_DENIED: i32 = 7;

pub(super) fn rotate_ca(operator: &mut Operator) -> Result<()> {
    let old = operator.run("cluster ca")?;
    operator.images_taken = None;
    operator.run("cluster rotate-ca")?;
    operator.wait_for("all nodes trust only the new CA", || {
        for member in &operator.members {
            let trusted = fs::read_to_string(member.disk.data.join("keys/ca.pem"))?;
            ensure!(!trusted.contains(&old), "{} trusts the old CA", member.name);
            let activities =
                operator.cluster.get_json(member, "/v1/admin/status")?["activities"].to_string();
            ensure!(activities.contains("left to switch"), "{}: {activities}", member.name);
        }
        Ok(())
    })?;
    operator.trust_ca(&operator.run("cluster ca")?)
}

/// Rotates the backup key, and the encryption key of one node.
pub(super) fn rotate_keys(operator: &mut Operator) -> Result<()> {
    let backup_keys = operator.cluster.dir.join("backup.key");
    write_secret(&backup_keys, &(new_key()? + &fs::read_to_string(&backup_keys)?))?;

    let machine = operator.pick_member();
    // A node that starts with both keys does not log the message that the guide waits for.
    let _claim = machine.claim();
    operator.cluster.wait_ready(machine)?;
    let rotations = || -> Result<usize> {
        Ok(fs::read_to_string(&machine.log)?.matches("rotated the data encryption key").count())
    };
    let earlier = rotations()?;
    let key = new_key()?;
    write_secret(&machine.key_file, &(key.clone() + &fs::read_to_string(&machine.key_file)?))?;
    operator.wait_for("the node has rotated its key", || {
        ensure!(rotations()? > earlier, "{} has not logged it", machine.name);
        Ok(())
    })?;
    write_secret(&machine.key_file, &key)
}

/// Takes a user from creation to removal, and checks the user's access after each step.
pub(super) fn manage_users(operator: &mut Operator) -> Result<()> {
    let token_file = operator.cluster.dir.join("helpdesk.token");
    operator.run_once("role create support", "already exists")?;
    operator.run("role grant support read,write --keyspace default --prefix user:")?;
    operator.run_once("user create helpdesk --role support", "already exists")?;
    write_secret(&token_file, &operator.run("token create helpdesk --expires 90d")?)?;
    expect_write(operator, "user:1", 0)?;
    expect_write(operator, "order:1", EXIT_DENIED)?;

    for (verb, code) in [("deny", EXIT_DENIED), ("allow", 0)] {
        operator.run(&format!("node {verb} user helpdesk"))?;
        expect_write(operator, "user:1", code)?;
    }

    let old_tokens = operator.run_json("token list helpdesk")?;
    let new_token = operator.run("token create helpdesk")?;
    for token in elements(&old_tokens["tokens"]) {
        let id = token["id"].as_str().context("a token has no ID")?;
        operator.run_once(&format!("token drop {id}"), "does not exist")?;
    }
    expect_write(operator, "user:1", EXIT_DENIED)?;
    write_secret(&token_file, &new_token)?;
    expect_write(operator, "user:1", 0)?;

    operator.run_once("user drop helpdesk", "does not exist")?;
    operator.run_once("role drop support", "does not exist")?;
    expect_write(operator, "user:1", EXIT_DENIED)
}

/// Waits until a write of the user `helpdesk` has the `expected` exit code on every member.
fn expect_write(operator: &Operator, key: &str, expected: i32) -> Result<()> {
    operator.members.iter().try_for_each(|member| {
        let put = format!("--node {} --token-file helpdesk.token put {key} v", member.address);
        operator.wait_for(&format!("`{put}` exits with {expected}"), || {
            let (code, _, errors) = operator.execute(&put, "");
            ensure!(code == expected, "it exited with {code}: {errors}");
            Ok(())
        })
    })
}

/// Puts a node on the deny lists of all others for a while.
pub(super) fn block_node(operator: &mut Operator) -> Result<()> {
    let blocked = &operator.pick_member().name;
    let on_other_members =
        |verb: &str| operator.run(&format!("node {verb} node {blocked}")).map(drop);
    on_other_members("deny")?;
    operator.cluster.timeline.sleep(Duration::from_secs(10))?;
    on_other_members("allow")
}
