//! Runs the operations of `workloads.py`.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use crate::compare::breadth::key_set::KeySet;
use crate::compare::breadth::site::{Site, Unavailable};
use crate::process::server_command;

/// A Python process that takes a sample for each line of its input, and prints its seconds.
pub(super) struct Interpreter {
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
    _process: Child,
}

impl Interpreter {
    fn start(site: &Site, client: &str, workload: &str) -> Result<Interpreter> {
        let python = site.python.as_ref();
        let python = python.ok_or_else(|| Unavailable("pass --baseline-python".to_owned()))?;
        let servers: Vec<String> =
            site.endpoint.servers.iter().map(SocketAddr::to_string).collect();
        let mut process = Command::from(server_command(python))
            .args(["-P", "-c", include_str!("workloads.py"), client, workload, &servers.join(",")])
            .args([&site.endpoint.keyspace, &site.keys.prefix, &site.size.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(site.directory.path().join("stderr"))?)
            .kill_on_drop(true)
            .spawn()?;
        let input = process.stdin.take().context("Python has no input")?;
        let output = BufReader::new(process.stdout.take().context("Python has no output")?).lines();
        Ok(Interpreter { input, output, _process: process })
    }
}

/// Takes a sample with Coterie's client, or with a bare stub for etcd.
pub(super) async fn run(site: &mut Site, workload: &str) -> Result<Duration> {
    run_with(site, if site.endpoint.is_etcd() { "etcd" } else { "client" }, workload).await
}

/// Takes a sample with one of the script's clients.
pub(super) async fn run_with(site: &mut Site, client: &str, workload: &str) -> Result<Duration> {
    let mut interpreter = match site.interpreter.take() {
        Some(interpreter) => interpreter,
        None => Interpreter::start(site, client, workload)?,
    };
    // The line is a prefix for new keys. If the process has exited, its error is reported below.
    let _ = interpreter.input.write_all(format!("{}\n", KeySet::new(0).prefix).as_bytes()).await;
    if let Some(seconds) = interpreter.output.next_line().await? {
        site.interpreter = Some(interpreter);
        return Ok(Duration::try_from_secs_f64(seconds.parse()?)?);
    }
    let errors = fs::read_to_string(site.directory.path().join("stderr"))?;
    let is_missing = |line: &&str| {
        line.starts_with("ModuleNotFoundError") || line.starts_with("NotImplementedError")
    };
    match errors.lines().find(is_missing) {
        Some(line) => bail!(Unavailable(line.to_owned())),
        None => bail!("{}", errors.lines().rfind(|line| line.contains("Error")).unwrap_or(&errors)),
    }
}
