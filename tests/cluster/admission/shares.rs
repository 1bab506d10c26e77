//! Checks that one user cannot use up the memory that the requests of other users need.

use std::thread;

use coterie_test_support::harness::{WAIT_TIMEOUT, wait_until};

use super::client::Client;
use super::table::Kind;
use super::testbed::{MAX_VALUE_BYTES, Node, Testbed, User};
use crate::traces::FakeOtlpCollector;

const BLOCKED_CLIENTS: usize = 6;

#[test]
fn one_user_cannot_use_up_the_memory_of_others() {
    let collector = FakeOtlpCollector::start();
    let testbed = Testbed::start(&collector);
    let connect = |user| {
        let mut client = testbed.connect(Node::Coordinator, user);
        client.redis(&format!("SELECT {}", Kind::Strong { shards: 1 })).expect("a keyspace");
        client
    };
    let mut victim = connect(User::Admin);
    check_blocked_calls(&mut victim, &|| connect(User::Writer));

    let mut greedy = connect(User::Writer);
    greedy.redis("MULTI").expect("a transaction");
    let command = format!("SET k {}", "x".repeat(MAX_VALUE_BYTES / 2));
    assert!((0..1000).any(|_| greedy.redis(&command).is_err()), "the transaction has no limit");
    assert_eq!(write_large_values(&mut victim), Vec::<String>::new(), "beside a transaction");
}

/// Regression test: a few blocked commands with long lists of keys held the whole budget.
fn check_blocked_calls(victim: &mut Client, connect_greedy: &(dyn Fn() -> Client + Sync)) {
    let keys: Vec<String> = (0..1000).map(|number| format!("{number:0250}")).collect();
    let command = format!("BLPOP {} wake 0", keys.join(" "));
    let errors = thread::scope(|scope| {
        let mut clients = Vec::new();
        for _ in 0..BLOCKED_CLIENTS {
            clients.push(scope.spawn(|| drop(connect_greedy().redis(&command))));
            wait_until("each command is blocked or rejected", WAIT_TIMEOUT, || {
                let info = victim.redis("INFO clients").map_err(|error| format!("{error:?}"))?;
                let info = String::from_utf8_lossy(&info).into_owned();
                let running = clients.iter().filter(|client| !client.is_finished()).count();
                let expected = format!("blocked_clients:{running}");
                if info.contains(&expected) { Ok(()) } else { Err(info) }
            });
        }
        let errors = write_large_values(victim);
        victim.redis(&format!("RPUSH wake{}", " job".repeat(BLOCKED_CLIENTS))).expect("a list");
        errors
    });
    assert_eq!(errors, Vec::<String>::new(), "beside blocked commands");
}

/// Writes some large values, and returns the errors.
fn write_large_values(client: &mut Client) -> Vec<String> {
    let command = format!("SET victim {}", "x".repeat(MAX_VALUE_BYTES - 1024));
    let errors = (0..10).filter_map(|_| client.redis(&command).err());
    errors.map(|error| format!("{error:?}")).collect()
}
