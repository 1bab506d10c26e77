//! Tests of leases in three situations: the client keeps renewing the lease, the client crashes,
//! and the client writes after the lease is lost.

use std::collections::BTreeSet;
use std::time::Duration;

use coterie_client::Client;
use coterie_client::{ClientError, Keyspace, Lease, WatchEvent, WatchStream};
use coterie_test_support::harness::WAIT_TIMEOUT;
use tokio::runtime::Runtime;
use tokio::time::timeout;

use super::{NAME, start_strong_cluster_with_arguments};

/// The lease TTL. It is longer than any scheduling delay on a busy machine, so that a lease does
/// not expire merely because a renewal ran late.
const TTL: Duration = Duration::from_secs(4);

fn connect_to_keyspace(address: &str) -> Keyspace {
    Client::builder().nodes([address]).connect().expect("a client").keyspace(NAME)
}

/// Acquires a lease and attaches two keys to it.
async fn grant_lease_with_two_keys(keyspace: &Keyspace, name: &str) -> (Lease, [String; 2]) {
    let lease = keyspace.lease(name, TTL).await.expect("the lease must be granted");
    let keys = ["address", "load"].map(|key| format!("{name}:{key}"));
    for key in &keys {
        lease.put(key, "ours").await.expect("written");
    }
    (lease, keys)
}

/// Reads from the watch until a batch has an event that matches `predicate`, and returns all events
/// of that batch.
async fn next_batch_with_matching_event(
    stream: &mut WatchStream,
    predicate: fn(&WatchEvent) -> bool,
) -> Vec<WatchEvent> {
    let receive = async {
        loop {
            let events = stream.next().await.expect("a batch of events").events;
            if events.iter().any(predicate) {
                return events;
            }
        }
    };
    timeout(WAIT_TIMEOUT, receive).await.expect("timed out waiting for an event")
}

#[test]
fn lease_keys_are_renewed_and_expire_together() {
    // A put that renews takes three operations, and two for each earlier key, so 32 keys fit.
    let cluster = start_strong_cluster_with_arguments(&["--max-batch-keys=66"]);
    let address = cluster.nodes[0].spec.client_address.to_string();
    let runtime = Runtime::new().expect("a runtime");
    let keyspace = connect_to_keyspace(&address);
    runtime.block_on(async {
        check_renewal_and_revocation(&keyspace).await;
        check_lost_lease_rejects_writes(&keyspace).await;
        check_most_puts_write_only_their_key(&keyspace).await;
    });
    let watch = keyspace.watch().prefix("dead:{1}");
    let mut stream = runtime.block_on(watch.send()).expect("a watch");
    let client_runtime = Runtime::new().expect("a runtime");
    let (_lease, keys) = client_runtime.block_on(async {
        grant_lease_with_two_keys(&connect_to_keyspace(&address), "dead:{1}").await
    });
    // Simulate a process crash: the lease is neither renewed nor revoked.
    client_runtime.shutdown_background();
    let deletes = runtime
        .block_on(next_batch_with_matching_event(&mut stream, |event| event.value.is_none()));
    assert!(keys.iter().all(|key| deletes.iter().any(|event| event.key == *key)), "{deletes:?}");
    assert!(deletes.iter().all(|event| event.version == deletes[0].version), "{deletes:?}");
}

async fn check_renewal_and_revocation(keyspace: &Keyspace) {
    let (lease, [first, second]) = grant_lease_with_two_keys(keyspace, "web:{7}").await;
    let expiry_ms = async || {
        let read = keyspace.transact().read(&first).read(&second).await.expect("read");
        let expiries: Vec<_> = read.results.iter().map(|result| result.expires_at_ms).collect();
        assert_eq!(expiries[0], expiries[1]);
        expiries[0].expect("the keys must exist")
    };
    // Some of these keys are in the lease's shard by chance.
    for number in 0..100 {
        let error = lease.put(format!("untagged/{number}"), "ours").await.expect_err("no tag");
        assert!(error.to_string().contains("must have the same hash tag"), "{error}");
    }
    // The lease must survive rejected puts, and be renewed even if it is full.
    let oversized = "x".repeat((1 << 20) + 1);
    lease.put("web:{7}:large".to_owned(), oversized).await.expect_err("the value is too large");
    for number in 0..30 {
        lease.put(format!("web:{{7}}:{number}"), "ours").await.expect("small values fit");
    }
    let error = lease.put("web:{7}:30", "ours").await.expect_err("the lease is full");
    assert!(error.to_string().contains("--max-batch-keys"), "{error}");
    // Wait until renewals have moved the keys' expiry forward by more than a full TTL. Without
    // renewals, the keys would have expired by then.
    let target_ms = expiry_ms().await + TTL.as_millis() as u64;
    let mut stream = keyspace.watch().key(&first).await.expect("a watch");
    while expiry_ms().await <= target_ms {
        next_batch_with_matching_event(&mut stream, |event| event.value.is_some()).await;
    }
    assert!(lease.is_held());
    keyspace.put(&second, "theirs").await.expect("written");
    assert_eq!(lease.revoke().await, Ok(true));
    assert_eq!(keyspace.get(&first).await, Ok(None));
    let remaining = keyspace
        .get(&second)
        .await
        .expect("read")
        .expect("an overwritten key must outlive the lease");
    assert_eq!((&remaining.bytes[..], remaining.receipt.expires_at_ms), (&b"theirs"[..], None));
}

async fn check_most_puts_write_only_their_key(keyspace: &Keyspace) {
    let lease = keyspace.lease("{many}", Duration::from_hours(1)).await.expect("a lease");
    let mut versions_of_first_key = BTreeSet::new();
    for number in 0..30 {
        let receipt = lease.put(format!("{{many}}{number}"), "ours").await.expect("written");
        let first = keyspace.get("{many}0").await.expect("read").expect("the key must exist");
        assert_eq!(first.receipt.expires_at_ms, receipt.expires_at_ms);
        versions_of_first_key.insert(first.version);
    }
    assert!(versions_of_first_key.len() <= 6, "{versions_of_first_key:?}");
    // A put checks only one key, and must continue with the next if that has changed.
    keyspace.put("{many}0", "theirs").await.expect("written");
    lease.put("{many}30", "ours").await.expect("the lease has other keys");
    assert_eq!(lease.revoke().await, Ok(true));
    assert_eq!(keyspace.list().prefix("{many}").send().await.expect("a page").rows.len(), 1);
}

async fn check_lost_lease_rejects_writes(keyspace: &Keyspace) {
    let mut stream = keyspace.watch().prefix("late:{2}").await.expect("a watch");
    let lease = keyspace.lease("late:{2}", TTL).await.expect("the lease must be granted");
    lease.put("late:{2}:address", "x").await.expect("written");
    // The lease stores nothing but this key.
    let events = next_batch_with_matching_event(&mut stream, |_| true).await;
    assert!(events.iter().all(|event| event.key == "late:{2}:address"), "{events:?}");
    assert_eq!(keyspace.list().prefix("late:").send().await.expect("a page").rows.len(), 1);
    keyspace.delete("late:{2}:address").await.expect("deleted");
    let error = lease.put("late:{2}:load", "x").await.expect_err("the lease was lost");
    assert!(matches!(error, ClientError::ConditionFailed { .. }), "{error:?}");
    timeout(WAIT_TIMEOUT, lease.lost()).await.expect("the client must detect the lost lease");
    assert_eq!(keyspace.get("late:{2}:load").await, Ok(None));
    assert_eq!(lease.revoke().await, Ok(false));
}
