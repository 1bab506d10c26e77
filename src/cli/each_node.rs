//! Requests that apply only to the node that receives them, and are therefore sent to several.

use coterie_client::Call;
use futures_util::future::join_all;
use serde::Serialize;
use serde_json::json;

use crate::cli::connection::ClusterEndpoints;
use crate::cli::failure::{Failure, Result};
use crate::cli::output::{self, print_result};

/// Sends `request` to all `nodes` concurrently and prints the responses. If the request failed on
/// any node, returns an error after printing.
pub(crate) async fn call_each_node<C: Call<Response: Serialize> + Clone>(
    nodes: Vec<(String, ClusterEndpoints)>,
    request: C,
    text: impl FnOnce(&[C::Response]) -> String,
) -> Result<()> {
    let outcomes = join_all(nodes.iter().map(|(_, node)| node.call(request.clone()))).await;
    let mut responses = Vec::new();
    let mut failures = Vec::new();
    for ((name, _), outcome) in nodes.iter().zip(outcomes) {
        match outcome {
            Ok(response) => responses.push(response),
            Err(failure) => failures.push((name, failure)),
        }
    }
    // If all nodes failed in the same way, report the error once and keep its exit code.
    if responses.is_empty() && failures.iter().all(|entry| entry.1.message == failures[0].1.message)
    {
        return Err(failures.swap_remove(0).1);
    }
    let failed =
        failures.iter().map(|(name, failure)| json!({ "node": name, "error": failure.message }));
    print_result(
        json!({ "nodes": responses, "failed": failed.collect::<Vec<_>>() }),
        text(&responses),
    )?;
    for (name, failure) in &failures {
        output::print_diagnostic(format_args!("{name}: {failure}"));
    }
    match failures.len() {
        0 => Ok(()),
        count => Err(Failure::from_message(format!(
            "the request failed on {count} of {} nodes; see the errors above",
            nodes.len()
        ))),
    }
}
