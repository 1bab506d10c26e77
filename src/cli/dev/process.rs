//! Manages one node of a local development cluster: its process, its log and its readiness.

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::net::SocketAddr;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use coterie_core::text::shell_word;
use coterie_node::config::settings;
use coterie_proto::states::MemberState;
use coterie_proto::v1;
use tokio::process::{Child, Command};

use crate::cli::connection::ClusterEndpoints;
use crate::cli::dev::layout::NodeLayout;
use crate::cli::failure::{ActionContext, Failure, Result};
use crate::cli::groups::view::SYSTEM_GROUP;
use crate::cli::serve::NEW_CLUSTER_VARIABLE;
use crate::cli::signal;

/// How long to wait for a node to stop before killing it. This is longer than the node's own
/// shutdown timeout, so that a graceful shutdown is not cut short.
const STOP_TIMEOUT: Duration = Duration::from_secs(35);
/// Environment variables that nodes must not inherit, because each node needs its own value.
pub(super) const PER_NODE_ENV_VARS: [&str; 4] =
    ["COTERIE_NAME", "COTERIE_SEEDS", "COTERIE_ADVERTISE", "COTERIE_PEER_ADVERTISE"];
/// The lowest number of voters with which a Raft group survives the loss of one.
const MIN_REDUNDANT_VOTERS: usize = 3;
/// Number of log lines to show when a node exits unexpectedly.
const LOG_TAIL_LINES: usize = 10;
/// Number of bytes to read from the end of a node's log to find its last [`LOG_TAIL_LINES`] lines.
const LOG_TAIL_BYTES: u64 = 16 << 10;
/// Maximum number of bytes to read from a node's log per poll when `--verbose` prints the logs.
const MAX_LOG_READ_BYTES: u64 = 256 << 10;

/// Hides the secrets in the arguments of `coterie serve`.
fn hide_secrets(mut arguments: Vec<String>) -> Vec<String> {
    let setting_of =
        |flag: &str| settings::all().find(|it| flag.strip_prefix("--") == Some(it.name));
    let mut preceding_flag = None;
    for argument in &mut arguments {
        let preceding = std::mem::replace(&mut preceding_flag, setting_of(argument));
        if let Some((flag, value)) = argument.split_once('=')
            && let Some(setting) = setting_of(flag)
        {
            *argument = format!("{flag}={}", setting.without_secrets(value));
        } else if let Some(setting) = preceding {
            *argument = setting.without_secrets(argument);
        }
    }
    arguments
}

/// A running node process. It is killed on drop.
pub(super) struct NodeProcess {
    pub(super) layout: NodeLayout,
    /// The node's command line, shown to the user for a manual restart.
    pub(super) command: String,
    child: Child,
    /// The byte offset in the log file at which `read_new_log_lines` continues.
    log_position: u64,
}

impl NodeProcess {
    pub(super) fn start(
        layout: &NodeLayout,
        seed: Option<SocketAddr>,
        extra_args: &[String],
        is_new_cluster: bool,
    ) -> Result<Self> {
        let name = &layout.name;
        let binary = std::env::current_exe().or_cannot(format!("start {name}"))?;
        let logs = File::create(&layout.log).and_then(|log| Ok((log.try_clone()?, log)));
        let (log, errors) = logs.or_cannot(format!("create the log file of {name}"))?;
        let arguments = serve_command_arguments(layout, seed, extra_args);
        let mut command = Command::new(&binary);
        command.args(&arguments).stdin(Stdio::null()).stdout(log).stderr(errors);
        for variable in PER_NODE_ENV_VARS {
            command.env_remove(variable);
        }
        command.envs(is_new_cluster.then_some((NEW_CLUSTER_VARIABLE, "1")));
        // Use a separate process group, so that Ctrl-C in the terminal signals only `coterie dev`.
        command.kill_on_drop(true).process_group(0);
        signal::terminate_on_parent_exit(&mut command);
        let child = command.spawn().or_cannot(format!("start {name}"))?;
        let arguments = hide_secrets(arguments);
        let arguments = Vec::from_iter(arguments.iter().map(|argument| shell_word(argument)));
        let command = format!("{} {}", shell_word(&binary.to_string_lossy()), arguments.join(" "));
        Ok(NodeProcess { layout: layout.clone(), command, child, log_position: 0 })
    }

    /// Returns the process ID, or `None` if the process has exited.
    pub(super) fn pid(&self) -> Option<u32> {
        self.child.id()
    }

    /// Returns whether the node is ready to serve and reports at least `count` members as up. If
    /// `count` allows it, the system group must also survive the loss of a voter.
    pub(super) async fn is_ready(&self, count: usize) -> bool {
        let Ok(node) = ClusterEndpoints::new(&[self.layout.client.to_string()], None) else {
            return false;
        };
        let is_serving = node.call(v1::StatusRequest {}).await.is_ok_and(|status| {
            let up =
                status.members.iter().filter(|member| member.state() == MemberState::Up).count();
            status.serving.is_some_and(|serving| serving.ready) && up >= count
        });
        is_serving && (count < MIN_REDUNDANT_VOTERS || has_redundant_system_group(&node).await)
    }

    /// Returns a failure with the exit status and the last log lines, or `None` if the node is
    /// still running.
    pub(super) fn failure_if_exited(&mut self) -> Option<Failure> {
        let status = self.child.try_wait().ok().flatten()?;
        let length = fs::metadata(&self.layout.log).map_or(0, |log| log.len());
        let text = read_log(&self.layout, length.saturating_sub(LOG_TAIL_BYTES), LOG_TAIL_BYTES);
        let lines: Vec<&str> = text.lines().collect();
        let last = &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..];
        let log = self.layout.log.display();
        let message = format!(
            "{} exited ({}); last lines of {log}",
            self.layout.name,
            describe_exit_status(status)
        );
        Some(Failure::with_excerpt(message, last))
    }

    /// Returns the lines logged since the last call.
    pub(super) fn read_new_log_lines(&mut self) -> Vec<String> {
        let text = read_log(&self.layout, self.log_position, MAX_LOG_READ_BYTES);
        // Leave a trailing partial line for the next call.
        let complete = text.rfind('\n').map_or(0, |end| end + 1);
        self.log_position += complete as u64;
        text[..complete].lines().map(str::to_owned).collect()
    }

    /// Stops the node and waits for it to exit. Kills it after [`STOP_TIMEOUT`].
    pub(super) async fn stop(&mut self) {
        signal::stop_child(&mut self.child, STOP_TIMEOUT).await;
        // Ignore an error from `wait`: the node has been stopped or killed, and nothing else can be
        // done.
        let _status = self.child.wait().await;
    }
}

/// Returns a node's command-line arguments, starting with `serve`.
pub(super) fn serve_command_arguments(
    layout: &NodeLayout,
    seed: Option<SocketAddr>,
    extra_args: &[String],
) -> Vec<String> {
    let mut arguments = vec![
        String::from("serve"),
        format!("--name={}", layout.name),
        format!("--data-dir={}", layout.data_dir().display()),
        format!("--listen={}", layout.client),
        format!("--peer-listen={}", layout.peer),
    ];
    arguments.extend(layout.region.iter().map(|region| format!("--region={region}")));
    arguments.extend(seed.map(|seed| format!("--seeds={seed}")));
    [&arguments, extra_args].concat()
}

fn describe_exit_status(status: ExitStatus) -> String {
    use std::os::unix::process::ExitStatusExt;
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => status.to_string(),
    }
}

/// Reads up to `max_bytes` of a node's log, starting at byte offset `position`. Returns an empty
/// string on error, because the log is only read for display.
fn read_log(layout: &NodeLayout, position: u64, max_bytes: u64) -> String {
    let read = || -> std::io::Result<Vec<u8>> {
        let mut log = File::open(&layout.log)?;
        log.seek(SeekFrom::Start(position))?;
        let mut bytes = Vec::new();
        log.take(max_bytes).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    String::from_utf8_lossy(&read().unwrap_or_default()).into_owned()
}

/// Returns whether `node` knows that the system group survives the loss of a voter.
async fn has_redundant_system_group(node: &ClusterEndpoints) -> bool {
    let request = v1::GroupsRequest { group: Some(SYSTEM_GROUP.to_owned()) };
    let Ok(response) = node.call(request).await else { return false };
    response.groups.first().is_some_and(|system| {
        let voters = system.members.iter().filter(|replica| replica.voter).count();
        system.membership_committed && voters >= MIN_REDUNDANT_VOTERS
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::dev::layout::DevLayout;

    #[test]
    fn serve_command_includes_addresses_seed_and_extra_arguments() {
        let layout = DevLayout::new("d".into(), 2, 7400).expect("fits");
        let extra_args = [String::from("--partitions=8")];
        let joiner = &layout.nodes[1];
        assert_eq!(
            serve_command_arguments(joiner, layout.seed_address_for(joiner), &extra_args).join(" "),
            "serve --name=node-2 --data-dir=d/node-2/data --listen=127.0.0.1:7410 \
             --peer-listen=127.0.0.1:7411 --seeds=127.0.0.1:7401 --partitions=8"
        );
        assert!(
            !serve_command_arguments(&layout.nodes[0], None, &[]).join(" ").contains("--seeds")
        );
    }

    #[test]
    fn restart_command_hides_only_secrets() {
        for (given, shown) in [
            ("--otlp-endpoint http://localhost:4318", "--otlp-endpoint http://localhost:4318"),
            ("--otlp-endpoint=https://host/secret", "--otlp-endpoint=https://host/(hidden)"),
            ("--otlp-endpoint http://a:secret@host", "--otlp-endpoint (hidden)"),
            ("--secure --join-token secret --zone a", "--secure --join-token (hidden) --zone a"),
            ("--secure --join-token=secret", "--secure --join-token=(hidden)"),
        ] {
            assert_eq!(hide_secrets(given.split(' ').map(String::from).collect()).join(" "), shown);
        }
    }

    #[test]
    fn log_is_read_from_offset() {
        let directory = tempfile::tempdir().expect("a directory");
        let layout = DevLayout::new(directory.path().to_owned(), 1, 7400).expect("fits");
        layout.create_node_dirs().expect("made");
        let node = &layout.nodes[0];
        fs::write(&node.log, "one\ntwo\nthr").expect("written");
        assert_eq!(read_log(node, 4, 100), "two\nthr");
        assert_eq!(read_log(node, 100, 100), "");
    }
}
