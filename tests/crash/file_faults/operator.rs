//! Follows the advice of the nodes until the cluster is healthy, and checks all reads meanwhile.

use std::time::Duration;

use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};

use super::model::{Model, QUORUM, STRONG};

const POLL_INTERVAL: Duration = Duration::from_millis(400);

/// The findings that remain until the next restart, and need no action.
const NOTICES: [&str; 2] = ["data_lost", "hints_corrupt"];

pub(super) struct Operator<'a> {
    pub(super) cluster: &'a mut Cluster,
    pub(super) models: [Model; 2],
    /// How many keys of each model the corruption may cost, once the cluster has reported a loss.
    pub(super) max_losses: [usize; 2],
    /// The commands and flags that were needed.
    pub(super) actions: Vec<&'static str>,
}

impl Operator<'_> {
    /// Waits until the status is OK, and every replica has the expected keys.
    pub(super) fn restore_health(&mut self) {
        wait_until("the cluster is healthy", 4 * WAIT_TIMEOUT, || {
            let result = self.take_next_step();
            if result.is_err() {
                std::thread::sleep(POLL_INTERVAL);
            }
            result
        });
    }

    /// Puts a key into each keyspace. A node that has served all reads from its cache may find the
    /// corruption only now, in a flush.
    pub(super) fn put_key(&mut self, number: usize) {
        for model in 0..self.models.len() {
            wait_until("a key is written", WAIT_TIMEOUT, || {
                self.follow_advice()?;
                self.models[model].try_put(&self.cluster.nodes[0], number)
            });
        }
    }

    fn take_next_step(&mut self) -> Result<(), String> {
        self.follow_advice()?;
        for node in 0..self.cluster.nodes.len() {
            self.check_reads(node, 0, "&level=one")?;
            self.check_reads(node, 1, "")?;
        }
        self.cluster.check_formed()?;
        let status = self.run(&["status", "--output", "json"])?;
        let status: serde_json::Value = serde_json::from_str(&status).expect("JSON");
        let mut findings = status["findings"].as_array().expect("a list").iter();
        if let Some(finding) = findings.find(|it| !NOTICES.iter().any(|kind| it["kind"] == *kind)) {
            return Err(finding.to_string());
        }
        // This verifies every replica of the shard, and would spread any wrong row.
        self.run(&["repair", "--full"])?;
        self.check_reads(0, 0, "&level=all")
    }

    /// Panics if a listing through a node succeeds with a wrong result.
    fn check_reads(&mut self, node: usize, model: usize, query: &str) -> Result<(), String> {
        let nodes = &self.cluster.nodes;
        let max_losses = self.max_losses[model];
        let model = &self.models[model];
        let lost = model.find_losses(&nodes[node], query)?;
        let reports_loss = |node: &NodeProcess| {
            let log = node.read_log();
            let mut reports =
                log.lines().filter(|line| line.contains("may be missing or outdated"));
            reports.any(|line| line.contains(&format!("keyspace {QUORUM} ")))
        };
        let is_reported = match model.keyspace {
            QUORUM => nodes.iter().any(reports_loss),
            _ => self.actions.iter().any(|it| ["--accept-loss", "raft recover"].contains(it)),
        };
        let allowed = if is_reported { max_losses } else { 0 };
        assert!(
            lost.len() <= allowed,
            "{} keys of {} are wrong on {}, such as {}; actions: {:?}",
            lost.len(),
            model.keyspace,
            nodes[node].spec.name,
            lost[0],
            self.actions
        );
        Ok(())
    }

    fn follow_advice(&mut self) -> Result<(), String> {
        let mut advice = String::new();
        for node in &mut self.cluster.nodes {
            let has_exited = node.exit_status().is_some();
            let text = match has_exited {
                true => node.read_log().lines().last().unwrap_or_default().to_owned(),
                false => node.status()?.to_string(),
            };
            let flags = [("--salvage", "true"), ("--rolled-back", "test")];
            if let Some((flag, value)) = flags.into_iter().find(|(flag, _)| text.contains(flag)) {
                self.actions.push(flag);
                node.kill();
                node.spec.arguments.push(format!("{flag}={value}"));
                node.start();
                return Err(text);
            }
            assert!(!has_exited, "{} exited without advice: {text}", node.spec.name);
            advice += &text;
        }
        if advice.contains("--accept-loss") {
            self.actions.push("--accept-loss");
            self.run(&["repair", "--keyspace", STRONG, "--accept-loss"])?;
        }
        // The status advises a recovery only if a majority is lost permanently, and not just down.
        let nodes = &self.cluster.nodes;
        let frozen = nodes.iter().filter(|node| {
            let log = node.read_log();
            log.contains("the WAL is corrupt") || log.contains("declared as rolled back")
        });
        if 2 * frozen.count() > nodes.len() {
            let (_, status, _) = run_coterie_cli(&nodes[0], &["status", "--verbose"]);
            if (advice + &status).contains("raft recover") {
                self.check_connected()?;
                self.actions.push("raft recover");
                self.run(&["raft", "recover", "--yes"])?;
            }
        }
        Ok(())
    }

    fn check_connected(&self) -> Result<(), String> {
        for other in &self.cluster.nodes[1..] {
            let member = self.cluster.nodes[0].member_status(&other.spec.name)?;
            if member["connected"] != true || member["state"] == "down" {
                return Err(member.to_string());
            }
        }
        Ok(())
    }

    fn run(&self, arguments: &[&str]) -> Result<String, String> {
        let (code, out, error) = run_coterie_cli(&self.cluster.nodes[0], arguments);
        if code == 0 { Ok(out) } else { Err(format!("{arguments:?}: {error}{out:.600}")) }
    }
}
