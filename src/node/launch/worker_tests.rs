//! Faults in the workers of a real node, which has some that a simulated node lacks.

use std::future::pending;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coterie_proto::v1::WorkerReport;
use coterie_test_support::ports::free_address;

use crate::config::Config;
use crate::context::env::run_blocking;
use crate::context::progress::{idle, record_error, unbounded};
use crate::context::workers::faults::WorkerFault;
use crate::launch::launch_node;
use crate::service::Node;

const TIMEOUT: Duration = Duration::from_secs(60);

async fn wait_for_worker(node: &Node, name: &str, condition: impl Fn(&WorkerReport) -> bool) {
    let mut ticks = tokio::time::interval(Duration::from_millis(5));
    let wait = async {
        while !node.workers.reports().iter().any(|it| it.name == name && condition(it)) {
            ticks.tick().await;
        }
    };
    let result = tokio::time::timeout(TIMEOUT, wait).await;
    assert!(result.is_ok(), "{name}: {:?}", node.workers.reports());
}

async fn start_node(directory: &Path) -> Arc<Node> {
    let config = Config {
        name: "n".to_owned(),
        data_dir: directory.to_owned(),
        listen: free_address(),
        peer_listen: free_address(),
        partitions: 2,
        ..Config::default()
    };
    let node = launch_node(config).await.unwrap();
    wait_for_worker(&node, "startup", |it| it.state == "finished").await;
    node
}

fn has_warning(node: &Node, kind: &str, name: &str) -> bool {
    let warnings = node.reports.status().warnings;
    warnings.iter().any(|it| it.kind == kind && it.text.contains(&format!("worker {name} ")))
}

#[tokio::test]
async fn hang_and_panic_are_reported_for_each_worker_that_launch_starts() {
    for (name, is_restartable) in [
        ("peer_listener", false),
        ("key_files", false),
        ("gossip_keys", false),
        ("connection_limit", false),
        ("second_cluster_check", false),
        ("removal_check", false),
        ("size_estimates", false),
        ("quarantine_cleanup", true),
        ("file_scrub", true),
        ("backup_schedules", true),
        ("load_sampling", true),
        ("quota_usage", true),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let node = start_node(directory.path()).await;
        node.workers.set_stall_timeout(Duration::from_millis(50));
        node.workers.set_fault(name, Some(WorkerFault::Hang));
        wait_for_worker(&node, name, |it| it.state == "stalled").await;
        assert!(has_warning(&node, "worker_stalled", name), "{name}");
        node.workers.set_fault(name, Some(WorkerFault::Panic));
        wait_for_worker(&node, name, |it| it.last_error.starts_with("panicked")).await;
        assert_eq!(node.local.has_failed(), !is_restartable, "{name}");
        assert!(has_warning(
            &node,
            if is_restartable { "worker_panicked" } else { "failed" },
            name
        ));
        node.abort();
    }
}

#[tokio::test]
async fn panic_in_a_request_task_is_reported_without_failing_the_node() {
    let directory = tempfile::tempdir().unwrap();
    let node = start_node(directory.path()).await;
    node.tasks.spawn(async { panic!("a bug") });
    wait_for_worker(&node, "request_tasks", |it| it.last_error == "panicked: a bug").await;
    assert!(has_warning(&node, "worker_panicked", "request_tasks") && !node.local.has_failed());
    node.stop().await;
}

#[tokio::test]
async fn worker_is_stalled_by_an_endless_wait_only_while_it_has_work() {
    let directory = tempfile::tempdir().unwrap();
    let node = start_node(directory.path()).await;
    node.workers.set_stall_timeout(Duration::from_millis(50));
    let (send_work, work) = tokio::sync::oneshot::channel::<()>();
    node.workers.spawn("example", async move {
        tokio::select! { biased;
            () = idle(pending::<()>()) => {}
            _ = work => record_error("no response"),
        }
        pending::<()>().await;
    });
    wait_for_worker(&node, "example", |it| it.state == "idle" && it.progress_age_ms > Some(100))
        .await;
    send_work.send(()).unwrap();
    wait_for_worker(&node, "example", |it| it.state == "stalled" && it.last_error == "no response")
        .await;
    node.stop().await;
}

#[tokio::test]
async fn hung_job_stalls_a_worker_that_keeps_waking_unless_it_is_unbounded() {
    let directory = tempfile::tempdir().unwrap();
    let node = start_node(directory.path()).await;
    node.workers.set_stall_timeout(Duration::from_millis(50));
    let mut releases = Vec::new();
    for name in ["unbounded", "bounded"] {
        let (release, released) = std::sync::mpsc::channel::<()>();
        releases.push(release);
        let env = Arc::clone(&node.local.env);
        node.workers.spawn(name, async move {
            let job = async {
                let job = run_blocking(&*env, move || released.recv().is_ok());
                if name == "unbounded" { unbounded(job).await } else { job.await }
            };
            let housekeeping = async {
                let mut ticks = tokio::time::interval(Duration::from_millis(1));
                loop {
                    idle(ticks.tick()).await;
                }
            };
            tokio::join!(job, housekeeping);
        });
    }
    wait_for_worker(&node, "bounded", |it| it.state == "stalled").await;
    wait_for_worker(&node, "unbounded", |it| it.state == "idle").await;
    drop(releases);
    wait_for_worker(&node, "bounded", |it| it.state == "idle").await;
    node.stop().await;
}
