//! Faults in the workers of a real node.

use std::collections::BTreeMap;
use std::future::pending;
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coterie_proto::v1::WorkerReport;
use coterie_test_support::ports::free_address;
use futures_util::{StreamExt, stream};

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

fn config_in(directory: &Path) -> Config {
    Config {
        name: "n".to_owned(),
        data_dir: directory.to_owned(),
        listen: free_address(),
        peer_listen: free_address(),
        partitions: 2,
        ..Config::default()
    }
}

async fn start_node(directory: &Path) -> Arc<Node> {
    let node = launch_node(config_in(directory)).await.unwrap();
    wait_for_worker(&node, "startup", |it| it.state == "finished").await;
    node
}

fn has_warning(node: &Node, kind: &str, name: &str) -> bool {
    let warnings = node.reports.status().warnings;
    warnings.iter().any(|it| it.kind == kind && it.text.contains(&format!("worker {name} ")))
}

/// Adds each worker that the code in `directory` starts, and whether it is restartable.
fn find_workers(directory: &Path, workers: &mut BTreeMap<String, bool>) {
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let file = path.file_name().unwrap().to_str().unwrap();
        if path.is_dir() {
            find_workers(&path, workers);
        } else if file.ends_with(".rs") && !file.ends_with("tests.rs") {
            let code: String = std::fs::read_to_string(&path).unwrap().split_whitespace().collect();
            for call in code.split("workers.").skip(1) {
                let Some((method, arguments)) = call.split_once('(') else { continue };
                if method.starts_with("spawn") || method.starts_with("supervise") {
                    let name = arguments.strip_prefix('"').and_then(|it| it.split('"').next());
                    let name = name.expect("the name of a worker is a literal");
                    workers.insert(name.to_owned(), method.ends_with("restartable"));
                }
            }
        }
    }
}

/// Starts a node with all optional workers, and makes one worker hang and then panic.
async fn assert_faults_are_reported(name: &str, is_restartable: bool) {
    let directory = tempfile::tempdir().unwrap();
    let key_file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(key_file.path(), "5a".repeat(32)).unwrap();
    let audit_log = tempfile::NamedTempFile::new().unwrap();
    let collector = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut config = config_in(directory.path());
    config.encryption_key_file = Some(key_file.path().to_owned());
    config.audit.log = Some(audit_log.path().to_owned());
    config.otlp_endpoint = format!("http://{}", collector.local_addr().unwrap()).parse().ok();
    let node = launch_node(config).await.unwrap();
    // The runtime has one thread, so no worker has run yet. The fault therefore also hits a worker
    // that would finish at once.
    node.workers.set_fault(name, Some(WorkerFault::Hang));
    node.workers.set_stall_timeout(Duration::ZERO);
    wait_for_worker(&node, name, |it| it.state == "stalled").await;
    assert!(has_warning(&node, "worker_stalled", name), "{name}");
    node.workers.set_fault(name, Some(WorkerFault::Panic));
    wait_for_worker(&node, name, |it| it.last_error.starts_with("panicked")).await;
    assert_eq!(node.local.has_failed(), !is_restartable, "{name}");
    let kind = if is_restartable { "worker_panicked" } else { "failed" };
    assert!(has_warning(&node, kind, name), "{name}");
    node.abort();
}

#[tokio::test]
async fn hang_and_panic_are_reported_for_each_worker_in_the_source() {
    let mut workers = BTreeMap::new();
    find_workers(Path::new(env!("CARGO_MANIFEST_DIR")), &mut workers);
    // The first two need a peer, and the simulation covers them. The hub has a test of its own.
    for name in ["anti_entropy_rounds", "anti_entropy_comparisons", "watch_hub"] {
        assert!(workers.remove(name).is_some(), "{name}");
    }
    let checks = workers.iter().map(|(name, restarts)| assert_faults_are_reported(name, *restarts));
    stream::iter(checks).buffer_unordered(4).collect::<()>().await;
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
            let (_released, ()) = tokio::join!(job, housekeeping);
        });
    }
    wait_for_worker(&node, "bounded", |it| it.state == "stalled").await;
    wait_for_worker(&node, "unbounded", |it| it.state == "idle").await;
    drop(releases);
    wait_for_worker(&node, "bounded", |it| it.state == "idle").await;
    node.stop().await;
}
