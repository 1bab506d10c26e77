//! `coterie dev`: a cluster of real processes on this machine, for trying things out.
//!
//! Every node is this same executable, started as `coterie serve`, so what is tried here is what
//! runs elsewhere. The nodes end with this command: by SIGTERM when it is asked to stop, and by
//! the kernel's doing (Linux) should it be killed.

mod layout;
mod process;

use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::cli::connection::{SecurityArgs, secure, typed};
use crate::cli::credentials::Login;
use crate::cli::dev::layout::{Layout, Place, delete};
use crate::cli::dev::process::{NodeProcess, VARIABLES_REMOVED, arguments};
use crate::cli::failure::{Failure, Result};
use crate::cli::output::{self, Output, columns, each};
use crate::cli::runtime_of_this_thread;
use crate::cli::serve::ServeArgs;
use crate::cli::signal::StopSignals;
use crate::config::load::Loaded;
use crate::config::memory::share_of_memory;
use crate::config::units::show_size;
use crate::config::{TlsOptions, share_of_cores};
use crate::tls::key_folder::KeyFolder;

/// How long the nodes may take to see each other.
const READY_TIME_MAX: Duration = Duration::from_secs(60);
/// How often nodes and their logs are looked at.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
pub(crate) struct DevArgs {
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=32))]
    nodes: u16,
    /// Where data and logs lie; a cluster found there goes on.
    #[arg(long, value_name = "DIR", default_value = "coterie-dev")]
    data_dir: PathBuf,
    /// The first node's client port; its peer port is one above, the next node's ten above.
    #[arg(long, value_name = "PORT", default_value_t = 7400)]
    #[arg(value_parser = clap::value_parser!(u16).range(1024..=65000))]
    base_port: u16,
    /// Delete what an earlier run left in the directory.
    #[arg(long)]
    fresh: bool,
    /// Use a temporary directory and delete it at the end.
    #[arg(long, conflicts_with_all = ["data_dir", "fresh"])]
    ephemeral: bool,
    /// Found a secure cluster: with TLS and users. One that is found there goes on as it is.
    #[arg(long)]
    secure: bool,
    /// Show the nodes' logs.
    #[arg(short, long)]
    verbose: bool,
    /// Further arguments of every `coterie serve`, after `--`.
    #[arg(last = true, value_name = "SERVE_ARGS")]
    serve_args: Vec<String>,
}

pub(crate) fn run(args: DevArgs, out: Output) -> Result<()> {
    // One thread, which lives as long as the process: the kernel ends children with the thread
    // that started them.
    let runtime = runtime_of_this_thread()?;
    let directory = match args.ephemeral {
        true => std::env::temp_dir().join(format!("coterie-dev-{}", std::process::id())),
        false => args.data_dir.clone(),
    };
    let layout = Layout::new(directory, args.nodes, args.base_port)?;
    let founder = arguments(&layout.places[0], None, &args.serve_args);
    let loaded = ServeArgs::of(&founder, &VARIABLES_REMOVED).load()?;
    let ended = runtime.block_on(run_cluster(&args, &loaded, &layout, out));
    if args.ephemeral {
        delete(&layout.directory)?;
    }
    ended
}

async fn run_cluster(args: &DevArgs, loaded: &Loaded, layout: &Layout, out: Output) -> Result<()> {
    let mut signals = StopSignals::new()?;
    layout.check_ports()?;
    if args.fresh {
        layout.clear()?;
    }
    layout.prepare()?;
    let owner = owner(args, layout, &loaded.config.tls)?;
    let mut cluster = LocalCluster { nodes: Vec::new(), args, owner, out };
    let serve_args = with_shares(&args.serve_args, args.nodes, loaded);
    let ended = tokio::select! { biased;
        _ = signals.recv() => {
            tell(out, "\nstopping (again Ctrl-C: at once)");
            Ok(())
        }
        ended = cluster.live(layout, &serve_args) => ended,
    };
    tokio::select! { biased;
        _ = signals.recv() => {}
        _ = join_all(cluster.nodes.iter_mut().map(NodeProcess::stop)) => {}
    }
    ended
}

/// The files of a node, whose owner may do everything; `None` where nodes speak in clear.
fn owner(args: &DevArgs, layout: &Layout, tls: &TlsOptions) -> Result<Option<SecurityArgs>> {
    if tls.cert.is_some() {
        return Ok(Some(SecurityArgs::of_files(tls)));
    }
    let founder = layout.places[0].data();
    let is_secure = match founder.exists() {
        true => KeyFolder::of(&founder).options().is_some(),
        false => args.secure,
    };
    if args.secure && !is_secure {
        let directory = layout.directory.display();
        let message = format!("{directory} has a cluster that is not secure; add --fresh");
        return Err(Failure::usage(message));
    }
    Ok(is_secure.then(|| SecurityArgs::of_node(&founder)))
}

/// Arguments of every node: its shares of the cores and of the memory, unless they are set already.
fn with_shares(serve_args: &[String], nodes: u16, loaded: &Loaded) -> Vec<String> {
    let threads = ("worker-threads", share_of_cores(usize::from(nodes)).to_string());
    let memory = ("memory", show_size(share_of_memory(u64::from(nodes))));
    let is_given = |name: &str| loaded.given.iter().any(|given| given.setting.name == name);
    let shares = [threads, memory].into_iter().filter(|(name, _)| !is_given(name));
    let shares = shares.map(|(name, share)| format!("--{name}={share}"));
    shares.chain(serve_args.iter().cloned()).collect()
}

/// Tells how things go: programs that read JSON from stdout are not told there.
fn tell(out: Output, text: &str) {
    match out {
        Output::Table => output::tell(std::io::stdout(), format!("{text}\n").as_bytes()),
        Output::Json => output::note(text.trim_start()),
    }
}

/// The running nodes. Those still there when it is dropped are killed.
struct LocalCluster<'a> {
    nodes: Vec<NodeProcess>,
    args: &'a DevArgs,
    /// As in [`owner`].
    owner: Option<SecurityArgs>,
    out: Output,
}

impl LocalCluster<'_> {
    /// Starts everything and tells of every node that dies; resolves when none is left.
    async fn live(&mut self, layout: &Layout, serve_args: &[String]) -> Result<()> {
        self.start(layout, serve_args).await?;
        while !self.nodes.is_empty() {
            sleep(LOOK_INTERVAL).await;
            self.forward_logs();
            for index in (0..self.nodes.len()).rev() {
                let Some(failure) = self.nodes[index].death() else { continue };
                let command = self.nodes.remove(index).command;
                tell(self.out, &format!("\n{failure}"));
                tell(self.out, &format!("the others go on; restart it with\n  {command}"));
            }
        }
        Err(Failure::failed("all nodes have died"))
    }

    async fn start(&mut self, layout: &Layout, serve_args: &[String]) -> Result<()> {
        // Nodes that are given certificates need no token to join.
        let by_token = self.owner.as_ref().is_some_and(|owner| owner.as_node.is_some());
        let secure_flag = self.args.secure.then(|| "--secure".to_owned());
        for place in &layout.places {
            let (seed, entry) = match by_token {
                true => (None, layout.entry_of(place)),
                false => (layout.seed_of(place), Vec::from_iter(secure_flag.clone())),
            };
            self.nodes.push(NodeProcess::start(place, seed, &[&entry, serve_args].concat())?);
        }
        tell(self.out, &format!("starting {} nodes ...", self.nodes.len()));
        if let Some(owner) = self.owner.clone() {
            while owner.completed().cert.is_none() && self.nodes[0].death().is_none() {
                sleep(LOOK_INTERVAL).await;
            }
            secure(&owner, Login::default())?;
        }
        let ready = timeout(READY_TIME_MAX, self.all_ready()).await;
        ready.unwrap_or_else(|_| {
            let logs = self.nodes.iter().map(|node| node.place.log.display().to_string());
            let wait = READY_TIME_MAX.as_secs();
            let logs = logs.collect::<Vec<_>>().join(", ");
            let message = "the nodes do not see each other after";
            Err(Failure::failed(format!("{message} {wait} s; see their logs: {logs}")))
        })?;
        let banner = match self.out {
            Output::Table => self.text(layout),
            Output::Json => format!("{:#}", json(&self.nodes, layout)),
        };
        output::tell(std::io::stdout(), (banner + "\n").as_bytes());
        Ok(())
    }

    /// Resolves once every node serves and sees all others, or one has died.
    async fn all_ready(&mut self) -> Result<()> {
        let count = self.nodes.len();
        for index in 0..count {
            while !self.nodes[index].sees(count).await {
                self.forward_logs();
                if let Some(failure) = self.nodes.iter_mut().find_map(NodeProcess::death) {
                    return Err(failure);
                }
                sleep(LOOK_INTERVAL).await;
            }
        }
        Ok(())
    }

    fn forward_logs(&mut self) {
        for node in self.nodes.iter_mut().filter(|_| self.args.verbose) {
            for line in node.new_log_lines() {
                tell(self.out, &format!("{} | {line}", node.place.name));
            }
        }
    }

    /// The table of nodes and the commands to try.
    fn text(&self, layout: &Layout) -> String {
        let pid = |node: &NodeProcess| node.pid().map_or("-".to_owned(), |pid| pid.to_string());
        let nodes = columns!(&self.nodes, it => "NODE" (it.place.name),
            "CLIENTS" (it.place.client), "PEERS" (it.place.peer), "PID" (pid(it)),
            "LOG" (it.place.log.display()));
        let program = program(std::env::args().next());
        let commands = match &self.owner {
            Some(owner) => commands_of_owner(layout, &program, owner, self.args.secure),
            None => commands(layout, &program),
        };
        format!("\n{nodes}\n\n{commands}\n\n{}", ending(layout, self.args.ephemeral))
    }
}

fn ending(layout: &Layout, ephemeral: bool) -> String {
    let directory = layout.directory.display();
    match ephemeral {
        true => format!("Ctrl-C stops the cluster and deletes its data in {directory}."),
        false => format!("Ctrl-C stops the cluster; its data stays in {directory}."),
    }
}

fn json(nodes: &[NodeProcess], layout: &Layout) -> Value {
    let node = |node: &NodeProcess| {
        let Place { name, client, peer, log, .. } = &node.place;
        json!({ "name": name, "client_address": client, "peer_address": peer, "pid": node.pid(),
            "log": log.display().to_string() })
    };
    json!({ "directory": layout.directory.display().to_string(), "nodes": each(nodes, node) })
}

/// The program as it was called: where it is not installed, its name alone finds nothing.
fn program(called: Option<String>) -> String {
    called.filter(|called| called.contains('/')).unwrap_or_else(|| String::from("coterie"))
}

/// Commands for an open cluster that speaks in clear.
fn commands(layout: &Layout, program: &str) -> String {
    let clients: Vec<String> = layout.places.iter().map(|place| place.client.to_string()).collect();
    let first = &clients[0];
    let last = &clients[clients.len() - 1];
    format!(
        "Try, in another terminal:

  grpcurl -plaintext -d '{{\"key\":\"mykey\",\"value\":\"myvalue\"}}' {first} coterie.v1.Kv/Put
  grpcurl -plaintext -d '{{\"key\":\"mykey\"}}' {last} coterie.v1.Kv/Get

  curl -X PUT http://{first}/kv/greeting -d '{{\"value\":\"hello\"}}'
  curl http://{last}/kv/greeting

  {program} --node {first} status
  {program} --node {first} inspect mykey
  {program} --node {all} bench --duration 5s

In a browser: http://{first}/ui",
        all = clients.join(",")
    )
}

/// Commands for a cluster that speaks TLS, as the owner of a node's files gives them.
fn commands_of_owner(layout: &Layout, program: &str, owner: &SecurityArgs, secure: bool) -> String {
    let [first, last] = [0, layout.places.len() - 1].map(|index| layout.places[index].client);
    let SecurityArgs { ca, cert, cert_key, .. } = owner.completed();
    let curl = typed(&[("--cacert", &ca), ("--cert", &cert), ("--key", &cert_key)]);
    let as_owner = format!("{program} {}", owner.typed());
    let mut commands = format!(
        "Try, in another terminal, as the owner of the nodes:

  {as_owner} --node {first} put greeting hello
  {as_owner} --node {last} get greeting
  curl {curl} https://{last}/kv/greeting"
    );
    if secure || owner.as_node.is_some() {
        commands += &format!(
            "

This prints how to log in, with a code for the user admin:

  {as_owner} --node {first} token create admin --login"
        );
    }
    commands
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_share_the_cores_and_the_memory_unless_theirs_are_said() {
        let of = |given: &[&str]| {
            let given: Vec<String> = given.iter().map(|it| it.to_string()).collect();
            let line = [&["serve".to_owned()], &given[..]].concat();
            with_shares(&given, u16::MAX, &ServeArgs::of(&line, &[]).load().expect("loads"))
        };
        assert_eq!(of(&["--vnodes=8"]), ["--worker-threads=1", "--memory=256MiB", "--vnodes=8"]);
        let both = ["--worker-threads=7", "--memory=1GiB"];
        assert_eq!(of(&both), both);
        assert_eq!(share_of_cores(usize::MAX), 1);
    }

    #[test]
    fn commands_name_real_addresses() {
        let layout = Layout::new("d".into(), 3, 7400).expect("fits");
        let text = commands(&layout, "target/debug/coterie");
        assert!(text.contains("-d '{\"key\":\"mykey\",\"value\":\"myvalue\"}' 127.0.0.1:7400"));
        assert!(text.contains("http://127.0.0.1:7420/kv/greeting"));
        assert!(text.contains("--node 127.0.0.1:7400,127.0.0.1:7410,127.0.0.1:7420 bench"));
        assert!(text.contains("  target/debug/coterie --node 127.0.0.1:7400 status"), "{text}");
        assert!(ending(&layout, false).ends_with("its data stays in d."));
        assert!(ending(&layout, true).ends_with("deletes its data in d."));
    }

    #[test]
    fn commands_for_nodes_with_given_certificates_name_the_files() {
        let layout = Layout::new("d".into(), 2, 7400).expect("fits");
        let [ca, cert, key] = ["/ca.pem", "/n.pem", "/n.key"].map(|file| Some(file.into()));
        let owner = SecurityArgs::of_files(&TlsOptions { ca, cert, key, ..Default::default() });
        let text = commands_of_owner(&layout, "coterie", &owner, true);
        let as_owner = "coterie --ca /ca.pem --cert /n.pem --cert-key /n.key --node 127.0.0.1:7400";
        assert!(text.contains(&format!("{as_owner} put greeting hello")), "{text}");
        assert!(text.ends_with(&format!("{as_owner} token create admin --login")), "{text}");
        let curl = "curl --cacert /ca.pem --cert /n.pem --key /n.key https://127.0.0.1:7410/";
        assert!(text.contains(curl), "{text}");
    }

    #[test]
    fn the_program_is_named_as_it_was_called() {
        assert_eq!(program(Some("./coterie".to_owned())), "./coterie");
        assert_eq!(program(Some("coterie".to_owned())), "coterie");
    }
}
