//! The commands that prepare a node for a stop: `node check-stop`, `node drain` and `node resume`.
#![allow(clippy::disallowed_methods, reason = "the CLI does not run in simulations")]

use std::io::stderr;
use std::time::Duration;

use coterie_node::config::units::parse_duration;
use coterie_proto::v1;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::cli::connection::ClusterEndpoints;
use crate::cli::failure::{CliExitCode, Failure, Result};
use crate::cli::operator::select_node;
use crate::cli::output::{self, print_result};

/// How often `--wait` repeats the check.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The node to stop, and when stopping it counts as safe.
#[derive(Debug, clap::Args)]
pub(crate) struct StopArgs {
    /// The node name or ID [default: the contacted node].
    node: Option<String>,
    /// Wait until the other nodes have recovered and caught up.
    #[arg(long)]
    wait: bool,
    /// Fail if the stop is still not safe after this time [default: no limit].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, requires = "wait")]
    max_wait: Option<Duration>,
    /// Accept the outage of keyspaces that never tolerate the loss of this node, such as those with
    /// one replica or the default level `all`.
    #[arg(long)]
    allow_unavoidable: bool,
}

impl StopArgs {
    /// Returns whether a command that began at `started` may keep waiting.
    fn may_wait(&self, started: Instant) -> bool {
        self.wait && self.max_wait.is_none_or(|max| started.elapsed() < max)
    }
}

/// Checks whether a node can be stopped safely, and fails with [`CliExitCode::Unavailable`] if not.
pub(crate) async fn check_stop(
    cluster: &ClusterEndpoints,
    args: &StopArgs,
    announce: bool,
) -> Result<()> {
    // Without a name, failing over to the next listed node would check the wrong node.
    let cluster = match args.node {
        Some(_) => cluster.clone(),
        None => cluster.with_only_node(cluster.first_node()),
    };
    let check = run_check(&cluster, args, Instant::now(), announce).await?;
    if check.safe || output::is_json() {
        print_result(json!(check), check.to_string())?;
    }
    require_safe(&check)
}

/// Drains a node. Unless `force` is set, the node first checks that it can be stopped safely.
///
/// # Errors
///
/// Also fails if the node still leads Raft groups or has requests in flight after the drain, which
/// means that it should not be stopped yet.
pub(crate) async fn drain(cluster: &ClusterEndpoints, args: &StopArgs, force: bool) -> Result<()> {
    let (member, address) = select_node(cluster, args.node.as_deref()).await?;
    let allow_unavoidable = args.allow_unavoidable;
    let request = v1::DrainNodeRequest { allow_unavoidable, force, ..Default::default() };
    let started = Instant::now();
    let drained = loop {
        if args.wait {
            require_safe(&run_check(&member, args, started, false).await?)?;
        }
        match member.call(request).await {
            // The node repeats the check, and the cluster may have changed in the meantime.
            Err(failure) if failure.code == "rejected" && args.may_wait(started) => {}
            result => break result?,
        }
    };
    let v1::DrainNodeResponse { leaders_left, requests_left } = drained;
    if leaders_left > 0 || requests_left > 0 {
        return Err(Failure::from_message(format!(
            "{address} is not fully drained: it still leads {leaders_left} Raft groups and \
             has {requests_left} requests in flight; run the command again"
        )));
    }
    print_result(json!(drained), format!("{address} is drained"))
}

/// Returns a drained node to service.
pub(crate) async fn resume(cluster: &ClusterEndpoints, node: Option<String>) -> Result<()> {
    let (member, address) = select_node(cluster, node.as_deref()).await?;
    member.call(v1::DrainNodeRequest { resume: true, ..Default::default() }).await?;
    print_result(json!({ "address": address }), format!("{address} is serving again"))
}

/// Runs the check. With `--wait`, repeats it for as long as the result can improve.
async fn run_check(
    cluster: &ClusterEndpoints,
    args: &StopArgs,
    started: Instant,
    mut announce: bool,
) -> Result<v1::StopCheck> {
    let request = v1::CheckStopRequest {
        node: args.node.clone().unwrap_or_default(),
        allow_unavoidable: args.allow_unavoidable,
    };
    let mut last_reason = String::new();
    loop {
        // A failure must not end the command, because the node would be stopped without a check.
        if announce {
            let announcement = v1::DrainNodeRequest { announce_stop: true, ..Default::default() };
            if let Err(failure) = cluster.call(announcement).await {
                let warning = format!("cannot announce the stop: {}\n", failure.message);
                output::write_best_effort(stderr(), warning.as_bytes());
            } else {
                announce = false;
            }
        }
        let reason = match cluster.call(request.clone()).await {
            Ok(check) if check.retry && args.may_wait(started) => check.reason,
            Err(failure) if is_transient(&failure) && args.may_wait(started) => failure.message,
            result => return result,
        };
        if reason != last_reason {
            output::write_best_effort(stderr(), format!("waiting: {reason}\n").as_bytes());
            last_reason = reason;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether the contacted node is a running member that was too busy to run the check.
fn is_transient(failure: &Failure) -> bool {
    failure.exit == CliExitCode::Unavailable
        && !matches!(failure.code.as_str(), "unreachable" | "not_serving")
}

fn require_safe(check: &v1::StopCheck) -> Result<()> {
    match check.safe {
        true => Ok(()),
        false => Err(Failure::new(CliExitCode::Unavailable, check.to_string())),
    }
}
