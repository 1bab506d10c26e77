//! Changing the settings of keyspaces, and copying keys between them.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::access::REGIONS;
use crate::actions::membership::pick_redundant_member;
use crate::machine::Machine;
use crate::operator::Operator;
use crate::workloads::KEYSPACES;

const IMPORTED_KEYS: usize = 200;

/// Gives a keyspace a fourth replica, a quota, a rate limit and a leader region, and reverts that.
pub(super) fn change_replicas(operator: &mut Operator) -> Result<()> {
    let large_region = REGIONS[usize::from(pick_redundant_member(operator)?.region)];
    let (keyspace, flags) = operator.rng.pick(KEYSPACES);
    let counts = REGIONS.map(|region| format!("{region}={}", 1 + u8::from(region == large_region)));
    let mut change = format!("--replicas {} --quota 1GiB --limit-bytes 1GiB", counts.join(","));
    let mut reversal = format!("--replicas {}=1 --quota 0 --limit-bytes 0", REGIONS.join("=1,"));
    if flags.iter().any(|flag| flag.ends_with("strong")) {
        change += &format!(" --leader-region {}", operator.rng.pick(&REGIONS));
        reversal += " --leader-region ''";
    } else {
        reversal += " -r 2 -w 2";
    }
    for flags in [change, reversal] {
        operator.run(&format!("keyspace alter {keyspace} {flags}"))?;
        operator.run("cluster transfers --watch")?;
    }
    // Removing the replicas per region needs `--force`, which also skips the checks that protect
    // reads. This step therefore keeps N, R and W, and must not race with a fault.
    let _claims: Vec<_> = operator.cluster.machines.iter().map(Machine::claim).collect();
    operator.wait_until_healthy()?;
    operator.run(&format!("keyspace alter {keyspace} -n 3 --force"))?;
    operator.run("cluster transfers --watch").map(drop)
}

/// Passes keys through a new keyspace of each mode, and checks that they stay the same.
pub(super) fn export_and_import(operator: &mut Operator) -> Result<()> {
    let original: Vec<Value> = (0..IMPORTED_KEYS)
        .map(|key| json!({ "key": format!("{key:04}"), "value": operator.rng.next().to_string() }))
        .collect();
    let mut lines = original.iter().map(Value::to_string).collect::<Vec<_>>().join("\n");
    for mode in ["quorum", "strong --shards 2"] {
        operator.run(&format!("keyspace create imported --if-not-exists --mode {mode}"))?;
        operator.run_with_input("import -k imported", &lines)?;
        lines = operator.run("export -k imported")?;
        let mut exported = Vec::new();
        for line in lines.lines() {
            let row: Value = serde_json::from_str(line)?;
            exported.push(json!({ "key": row["key"], "value": row["value"] }));
        }
        exported.sort_by_key(|row| row["key"].to_string());
        ensure!(exported == original, "the export differs from the import:\n{lines}");
        operator.drop_keyspace("imported")?;
    }
    Ok(())
}
