//! The operator: runs the `coterie` command, and performs the steps that several guides share.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use coterie_test_support::binary::coterie_command;
use coterie_test_support::certificates::unix_time;
use coterie_test_support::harness::{run_to_completion, run_with_timeout};
use coterie_test_support::rng::SimRng;
use serde_json::Value;
use tokio::sync::watch;

use crate::access::{Access, Endpoint, REGIONS};
use crate::cluster::{STEP_TIMEOUT, SoakCluster, elements};
use crate::machine::{Machine, REAP_AFTER, write_secret};
use crate::timeline::Rollback;
use crate::workloads::{Workloads, is_large_run};

/// The workload name under which failed commands are recorded.
pub(crate) const OPERATOR: &str = "operator";
/// The directory that the word `SCRATCH` in a command stands for.
pub(crate) const SCRATCH_DIRECTORY: &str = "scratch-backups";

const INITIAL_MEMBERS: usize = 4;
/// The time for one command in a large run, where it may have to move all cold data.
const LARGE_RUN_COMMAND_TIMEOUT: Duration = Duration::from_secs(600);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const EXIT_USAGE: i32 = 2;
const EXIT_PANIC: i32 = 101;

pub(crate) struct Operator<'a> {
    pub(crate) cluster: &'a SoakCluster,
    /// The machines that are meant to be members. Between actions, each region has at least one.
    pub(crate) members: Vec<&'a Machine>,
    pub(crate) rng: SimRng,
    /// When the disk images of all members were taken, unless they have become unusable since.
    pub(crate) images_taken: Option<Duration>,
    /// The token of the user `app`, which the workloads use.
    pub(crate) token: String,
    pub(crate) workloads: Option<Workloads>,
    access: Option<watch::Sender<Access>>,
    is_large_run: bool,
}

impl<'a> Operator<'a> {
    pub(crate) fn new(cluster: &'a SoakCluster, rng: SimRng) -> Self {
        Operator {
            cluster,
            members: Vec::new(),
            rng,
            images_taken: None,
            token: String::new(),
            workloads: None,
            access: None,
            is_large_run: false,
        }
    }

    /// Starts a secure cluster on empty disks.
    pub(crate) fn bootstrap(&mut self) -> Result<()> {
        let cluster = self.cluster;
        let first = &cluster.machines[0];
        first.configure("join-token", None);
        first.configure("join", None);
        first.start();
        self.members = vec![first];
        self.wait_for("the node has a certificate", || {
            Ok(fs::metadata(first.disk.data.join("keys/node.pem"))?)
        })?;
        let as_node = format!("--as-node {0} --as-node-key {0}.key", first.name);
        let token = self.run(&format!("{as_node} token create admin"))?;
        write_secret(&cluster.dir.join("admin.token"), &token)?;
        self.trust_ca(&self.run(&format!("{as_node} cluster ca"))?)?;
        self.add_nodes(&cluster.machines[1..INITIAL_MEMBERS].iter().collect::<Vec<_>>())
    }

    pub(crate) fn trust_ca(&self, certificate: &str) -> Result<()> {
        fs::write(self.cluster.dir.join("ca.pem"), format!("{certificate}\n"))?;
        self.cluster.load_credentials()
    }

    /// Creates a user for the workloads, and starts them.
    pub(crate) fn start_workloads(&mut self, seed: u64, cold_keys: usize) -> Result<()> {
        self.run_once("user create app --role writer", "already exists")?;
        self.token = self.run("token create app")?;
        let (sender, receiver) = watch::channel(self.current_access()?);
        self.access = Some(sender);
        self.is_large_run = is_large_run(cold_keys);
        let timeline = &self.cluster.timeline;
        self.workloads = Some(Workloads::start(Arc::clone(timeline), receiver, seed, cold_keys));
        timeline.check_running()
    }

    /// Gives the workloads the current addresses and credentials, if they have changed.
    pub(crate) fn publish_access(&self) -> Result<()> {
        let current = self.current_access()?;
        if let Some(sender) = self.access.as_ref().filter(|sender| *sender.borrow() != current) {
            self.cluster.timeline.log("reconfiguring the clients");
            sender.send_replace(current);
        }
        Ok(())
    }

    fn current_access(&self) -> Result<Access> {
        let endpoints = (0..REGIONS.len() as u8)
            .map(|region| self.members_in(region)[0].address)
            .map(|address| Endpoint { client: address })
            .collect();
        let ca = fs::read_to_string(self.cluster.dir.join("ca.pem"))?;
        Ok(Access { endpoints, ca, token: self.token.clone() })
    }

    pub(crate) fn members_in(&self, region: u8) -> Vec<&'a Machine> {
        self.members.iter().copied().filter(|machine| machine.region == region).collect()
    }

    pub(crate) fn pick_member(&mut self) -> &'a Machine {
        self.rng.pick(&self.members)
    }

    /// Runs `coterie` with the words of `line`, and returns its exit code, stdout and stderr.
    ///
    /// Unless `line` has other options, it connects to the members as the administrator. Paths are
    /// relative to the directory of the run. `BACKUPS` is the shared backup destination, and
    /// `SCRATCH` is one that an action creates and removes.
    pub(crate) fn execute(&self, line: &str, input: &str) -> (i32, String, String) {
        let mut command = coterie_command();
        command.current_dir(&self.cluster.dir);
        let addresses: Vec<_> = self.members.iter().map(|node| node.address.to_string()).collect();
        command.env("COTERIE_NODE", addresses.join(","));
        if !line.contains("--as-node") {
            let token = fs::read_to_string(self.cluster.dir.join("admin.token"));
            command.env("COTERIE_CA", "ca.pem").env("COTERIE_TOKEN", token.unwrap_or_default());
        }
        for word in line.split_whitespace() {
            match word {
                "BACKUPS" => command.arg(self.cluster.dir.join("backups")),
                "SCRATCH" => command.arg(self.cluster.dir.join(SCRATCH_DIRECTORY)),
                "''" => command.arg(""),
                _ => command.arg(word),
            };
        }
        self.cluster.timeline.log(format_args!("$ coterie {line}"));
        if self.is_large_run {
            run_with_timeout(&mut command, input.as_bytes(), LARGE_RUN_COMMAND_TIMEOUT)
        } else {
            run_to_completion(&mut command, input.as_bytes())
        }
    }

    /// Runs a command until it succeeds, and returns its output. Each failure is recorded, and must
    /// be explained by the cluster's status like the error of any other client.
    pub(crate) fn run(&self, line: &str) -> Result<String> {
        self.retry(line, "", None)
    }

    /// Like [`Self::run`], for a command that is not idempotent. If a retry fails with the message
    /// `already_done`, an earlier attempt has taken effect.
    pub(crate) fn run_once(&self, line: &str, already_done: &str) -> Result<()> {
        self.retry(line, "", Some(already_done)).map(drop)
    }

    pub(crate) fn run_with_input(&self, line: &str, input: &str) -> Result<String> {
        self.retry(line, input, None)
    }

    pub(crate) fn run_json(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.run(&format!("{line} --output json"))?)?)
    }

    fn retry(&self, line: &str, input: &str, already_done: Option<&str>) -> Result<String> {
        let timeline = &self.cluster.timeline;
        let mut timeout_start = (!self.is_large_run).then(|| timeline.now());
        let mut is_retry = false;
        loop {
            timeline.check_running()?;
            let started = timeline.now();
            let (code, output, errors) = self.execute(line, input);
            if code == 0 || (is_retry && already_done.is_some_and(|text| errors.contains(text))) {
                return Ok(output.trim().to_owned());
            }
            let error = format!("`coterie {line}` exited with {code}: {}", errors.trim());
            let deadline = *timeout_start.get_or_insert(timeline.now()) + STEP_TIMEOUT;
            if matches!(code, EXIT_USAGE | EXIT_PANIC) || timeline.now() > deadline {
                bail!(error);
            }
            timeline.record_operation(OPERATOR, started, Some(error));
            timeline.sleep(RETRY_INTERVAL)?;
            is_retry = true;
        }
    }

    pub(crate) fn wait_for<T>(&self, what: &str, check: impl FnMut() -> Result<T>) -> Result<T> {
        self.cluster.timeline.wait_for(what, STEP_TIMEOUT, check)
    }

    /// Returns the `/v1/admin/status` of a node once it responds.
    pub(crate) fn status_of(&self, machine: &Machine) -> Result<Value> {
        self.wait_for("the node responds", || self.cluster.get_json(machine, "/v1/admin/status"))
    }

    /// Waits until the first member reports `machine` as `up` or `down`.
    pub(crate) fn wait_for_state(&self, machine: &Machine, state: &str) -> Result<()> {
        self.wait_for(&format!("{} is {state}", machine.name), || {
            let status = self.cluster.get_json(self.members[0], "/v1/admin/status")?;
            let mut members = elements(&status["members"]).iter();
            let member = members.find(|member| member["name"] == machine.name);
            let actual = &member.context("it is not a member")?["state"];
            if actual == state { Ok(()) } else { Err(anyhow!("it is {actual}")) }
        })
    }

    /// Waits until `check` succeeds. Its argument lists the findings that it must ignore.
    ///
    /// Convergence may require a comparison of all rows, so a large run allows the time of a repair
    /// for it, after all other findings have cleared.
    pub(crate) fn wait_for_ok(
        &self,
        what: &str,
        check: impl Fn(&[&str]) -> Result<()>,
    ) -> Result<()> {
        if !self.is_large_run {
            return self.wait_for(what, || check(&[]));
        }
        self.wait_for(what, || check(&["not_converged"]))?;
        self.cluster.timeline.wait_for(what, LARGE_RUN_COMMAND_TIMEOUT, || check(&[]))
    }

    /// Waits until every member is ready, reports OK and has finished its transfers.
    pub(crate) fn wait_until_healthy(&self) -> Result<()> {
        self.wait_for_ok("the cluster is healthy", |ignored| {
            for member in &self.members {
                self.cluster.request(member, "GET", "/readyz")?;
                self.cluster.check_ok(member, ignored)?;
                let status = self.cluster.get_json(member, "/v1/admin/status")?;
                ensure!(status["ring"]["moving"] == 0, "partitions are moving");
            }
            Ok(())
        })
    }

    /// Waits until the reap floors of all members are above every reap fence so far.
    pub(crate) fn wait_until_floors_rise(&self) -> Result<()> {
        let fence = (unix_time() - REAP_AFTER).as_secs_f64();
        self.wait_for("the reap floors rise", || {
            for member in &self.members {
                let metrics = self.cluster.request(member, "GET", "/metrics")?;
                let prefix = "coterie_reap_floor_timestamp_seconds ";
                let floor = metrics.lines().find_map(|line| line.strip_prefix(prefix));
                let floor: f64 = floor.context("the metric is missing")?.parse()?;
                ensure!(
                    floor > fence,
                    "the floor of {} is {floor}, not above {fence}",
                    member.name
                );
            }
            Ok(())
        })
    }

    /// Starts a node on an empty disk, with `--join auto` or `--join manual`.
    pub(crate) fn start_new_node(&mut self, machine: &'a Machine, join: &str) -> Result<()> {
        let token = self.run("token create --join --nodes 2")?;
        machine.configure("join-token", Some(&token));
        machine.configure("join", Some(join));
        machine.start();
        self.members.push(machine);
        self.images_taken = None;
        Ok(())
    }

    /// Starts nodes on empty disks, and waits until they have received their partitions.
    pub(crate) fn add_nodes(&mut self, machines: &[&'a Machine]) -> Result<()> {
        machines.iter().try_for_each(|machine| self.start_new_node(machine, "auto"))?;
        let names: Vec<&str> = machines.iter().map(|machine| machine.name.as_str()).collect();
        self.run(&format!("cluster transfers --watch --for {}", names.join(",")))?;
        machines.iter().try_for_each(|machine| self.cluster.wait_ready(machine))
    }

    /// Stops sending commands to a node that is about to leave the cluster.
    pub(crate) fn forget(&mut self, machine: &Machine) {
        self.members.retain(|member| member.name != machine.name);
        self.images_taken = None;
    }

    /// Kills a node and erases its disk.
    pub(crate) fn destroy(&mut self, machine: &Machine) -> Result<()> {
        self.forget(machine);
        machine.kill()?;
        machine.erase_disk()
    }

    /// Removes a node that is down.
    pub(crate) fn remove(&self, machine: &Machine, flags: &str) -> Result<()> {
        self.wait_for_state(machine, "down")?;
        self.run_once(&format!("cluster remove {} {flags}", machine.name), "no member")
    }

    /// Stops a node once the others can serve without it.
    pub(crate) fn stop_safely(&self, machine: &Machine) -> Result<()> {
        self.run(&format!("node check-stop {} --wait", machine.name))?;
        // A stop closes Redis connections, and a quick restart can fall between two status samples.
        self.cluster.timeline.record_disturbance(format_args!("{} may stop", machine.name));
        machine.stop()
    }

    pub(crate) fn restart(&self, machine: &Machine) -> Result<()> {
        self.stop_safely(machine)?;
        machine.start();
        self.cluster.wait_ready(machine)
    }

    pub(crate) fn drop_keyspace(&self, name: &str) -> Result<()> {
        self.run_once(&format!("keyspace drop {name} --purge --yes"), "does not exist")
    }

    /// Frees the space of replaced keyspaces, which would otherwise count as growth.
    pub(crate) fn purge_trash(&self) -> Result<()> {
        let list = self.run_json("keyspace list --trash")?;
        for keyspace in list["trash"].as_array().context("the output lacks the trash")? {
            self.drop_keyspace(keyspace["name"].as_str().context("a keyspace has no name")?)?;
        }
        Ok(())
    }

    /// Runs `procedure`, which may discard the writes that `rollback` describes.
    pub(crate) fn roll_back(
        &mut self,
        mut rollback: Rollback,
        procedure: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        let timeline = &self.cluster.timeline;
        timeline.log(format_args!("writes since {:.1?} may now be lost", rollback.kept_before));
        rollback.period.start = timeline.now();
        timeline.records().rollbacks.push(rollback);
        procedure(self)?;
        self.publish_access()?;
        self.wait_until_healthy()?;
        self.images_taken = None;
        let end = timeline.now();
        timeline.records().rollbacks.last_mut().expect("it was added above").period.end = end;
        timeline.log("the rollback is complete");
        Ok(())
    }
}
