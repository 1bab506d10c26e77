//! Nodes that are stopped cleanly or drained while clients are at work, who notice nothing of it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use coterie::Client;
use coterie::client::Keyspace;
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use crate::harness::{Cluster, PATIENCE, coterie, wait_until};

/// Writers of each keyspace.
const WRITERS: usize = 3;
/// Writes that are waited for before, while, and after a node is away.
const WRITES: usize = 300;

#[derive(Default)]
struct Told {
    writes: AtomicUsize,
    failures: Mutex<Vec<String>>,
    is_over: AtomicBool,
}

async fn write(keyspace: Keyspace, told: Arc<Told>, number: usize) {
    let mut count = 0;
    while !told.is_over.load(Ordering::Relaxed) {
        count += 1;
        let key = format!("{number}-{}", count % 100);
        if let Err(error) = keyspace.put(key, count.to_string()).await {
            return told.failures.lock().push(format!("{}: {error:?}", keyspace.name()));
        }
        told.writes.fetch_add(1, Ordering::Relaxed);
    }
}

/// Has clients write to a quorum keyspace and to a strong one.
fn start_writers(cluster: &Cluster, runtime: &Runtime, told: &Arc<Told>) -> Vec<JoinHandle<()>> {
    let nodes = cluster.nodes.iter().map(|node| node.spec.client_address.to_string());
    let client = Client::builder().nodes(nodes).timeout(PATIENCE).connect().expect("a client");
    let writer = |number: usize| {
        let keyspace = client.keyspace(if number < WRITERS { "firm" } else { "default" });
        runtime.spawn(write(keyspace, told.clone(), number))
    };
    (0..2 * WRITERS).map(writer).collect()
}

fn wait_written(told: &Told) {
    let due = told.writes.load(Ordering::Relaxed) + WRITES;
    wait_until("writers go on", PATIENCE, || {
        assert_eq!(*told.failures.lock(), Vec::<String>::new());
        let writes = told.writes.load(Ordering::Relaxed);
        if writes >= due { Ok(()) } else { Err(writes) }
    });
}

fn wait_leads(cluster: &Cluster, node: usize) {
    wait_until("the node leads some groups", PATIENCE, || {
        let raft = cluster.nodes[node].status()?["raft"].clone();
        if raft["led"].as_u64() > Some(0) { Ok(()) } else { Err(raft.to_string()) }
    });
}

/// A node that is drained for a while refuses clients, and acknowledges what others write.
fn drain_and_resume(cluster: &Cluster, told: &Told) {
    let [drained, other] = [0, 1].map(|number| &cluster.nodes[number]);
    wait_leads(cluster, 0);
    let (code, out, error) = coterie(other, &["node", "drain", "n1"]);
    assert!(code == 0 && out.ends_with("is drained\n"), "{code}: {out}{error}");
    drained.get("/readyz").expect(503);
    let refused = drained.put("/kv/k", "v").expect(503);
    assert_eq!(refused.json()["code"], "not_serving", "{}", refused.text());
    other.put("/kv/k?level=all", "v").expect(200);
    wait_until("others know that it is drained", PATIENCE, || {
        let member = other.member("n1")?;
        if member["standing"] == "drained" { Ok(()) } else { Err(member.to_string()) }
    });
    assert!(drained.get("/metrics").text().contains("coterie_drained 1"));
    wait_written(told);
    let (code, _, error) = coterie(drained, &["node", "resume"]);
    assert_eq!(code, 0, "{error}");
    drained.get("/readyz").expect(200);
    drained.put("/kv/k", "w").expect(200);
}

#[test]
fn nodes_are_stopped_one_by_one_and_no_request_fails() {
    let mut cluster = Cluster::start_with(3, &["--partitions=8"]);
    let create = ["keyspace", "create", "firm", "--mode", "strong"];
    assert_eq!(coterie(&cluster.nodes[0], &create).0, 0);
    let runtime = Runtime::new().expect("a runtime");
    let told = Arc::<Told>::default();
    let writers = start_writers(&cluster, &runtime, &told);
    wait_written(&told);
    for node in 0..3 {
        wait_leads(&cluster, node);
        assert!(cluster.nodes[node].terminate().success());
        let log = cluster.nodes[node].log();
        assert!(log.contains("drained leaders_left=0 requests_left=0"), "{log}");
        wait_written(&told);
        cluster.nodes[node].start();
        cluster.wait_formed();
        wait_written(&told);
    }
    drain_and_resume(&cluster, &told);
    told.is_over.store(true, Ordering::Relaxed);
    for writer in writers {
        runtime.block_on(writer).expect("a writer ends");
    }
    assert_eq!(*told.failures.lock(), Vec::<String>::new());
}
