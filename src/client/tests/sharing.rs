//! Calls that share a stream of their connection.

use std::collections::BTreeMap;

use prost::Message;
use prost_types::FileDescriptorSet;
use tokio::task::yield_now;

use super::client;
use super::fake::{Act, Cluster, Seen};
use crate::client::transport::Call;
use crate::client::{ChangeRing, Outcome, admin, backups, read, watch, write};
use crate::proto::v1;

const PACKAGE: &str = ".coterie.v1.";

fn are_shared(seen: &[Seen]) -> Vec<bool> {
    seen.iter().map(|seen| seen.is_shared).collect()
}

#[tokio::test]
async fn a_call_that_hangs_holds_up_no_other() {
    let cluster = Cluster::start(1);
    cluster.plan(0, [Act::Hang]);
    let keyspace = client(&cluster).keyspace("default");
    let hanging = tokio::spawn(keyspace.put("k", "x").into_future());
    while cluster.asked().is_empty() {
        yield_now().await;
    }
    let others = (0..100).map(|number| tokio::spawn(keyspace.put(number.to_string(), "x").send()));
    for other in others.collect::<Vec<_>>() {
        other.await.expect("no panic").expect("an answer");
    }
    assert!(!hanging.is_finished());
    assert_eq!(are_shared(&cluster.seen()), [true; 101]);
}

#[tokio::test]
async fn a_large_value_goes_by_itself() {
    let cluster = Cluster::start(1);
    let keyspace = client(&cluster).keyspace("default");
    keyspace.put("k", vec![7; 1 << 20]).await.expect("an answer");
    let value = keyspace.get("k").await.expect("an answer").expect("a value");
    assert_eq!(value.bytes.len(), 1 << 20);
    assert_eq!(are_shared(&cluster.seen()), [false, true]);
}

#[tokio::test]
async fn an_older_node_is_asked_call_by_call_until_it_comes_back_newer() {
    let mut cluster = Cluster::start(1);
    cluster.be_old(true);
    let keyspace = client(&cluster).keyspace("strong");
    for _ in 0..3 {
        keyspace.append("k", "x").await.expect("an answer");
    }
    assert_eq!((cluster.executed(), are_shared(&cluster.seen())), (3, vec![false; 3]));
    cluster.be_old(false);
    cluster.restart(0);
    while cluster.seen().last().is_some_and(|seen| !seen.is_shared) {
        keyspace.append("k", "x").await.expect("an answer");
    }
}

#[tokio::test]
async fn streams_that_are_to_end_lose_nothing() {
    let cluster = Cluster::start(1);
    cluster.close_streams();
    let keyspace = client(&cluster).keyspace("default");
    // None of these is repeated if it is lost.
    let writes = (0..300).map(|number| tokio::spawn(keyspace.put(number.to_string(), "x").send()));
    for write in writes.collect::<Vec<_>>() {
        write.await.expect("no panic").expect("an answer");
    }
    assert_eq!(cluster.executed(), 300);
}

#[tokio::test]
async fn a_stream_that_breaks_leaves_unknown_what_was_sent() {
    let mut cluster = Cluster::start(1);
    cluster.plan(0, [Act::ExecuteAndHang]);
    let keyspace = client(&cluster).keyspace("default");
    let writing = tokio::spawn(keyspace.put("k", "x").into_future());
    while cluster.executed() == 0 {
        yield_now().await;
    }
    cluster.stop(0);
    let error = writing.await.expect("no panic").expect_err("no answer");
    assert_eq!((error.code(), error.outcome()), ("no_answer", Outcome::Unknown));
}

#[test]
fn requests_have_the_methods_and_the_fields_of_the_protocol() {
    let files = FileDescriptorSet::decode(v1::DESCRIPTORS).expect("descriptors").file;
    let mut methods = BTreeMap::new();
    for service in files.iter().flat_map(|file| &file.service) {
        for method in &service.method {
            let path = format!("/coterie.v1.{}/{}", service.name(), method.name());
            methods.insert(path, (method.input_type(), method.output_type()));
        }
    }
    let types = |name: &str| -> BTreeMap<i32, &str> {
        let messages = files.iter().flat_map(|file| &file.message_type);
        let fields = messages.filter(|it| it.name() == name).flat_map(|it| &it.field);
        fields.map(|field| (field.number(), field.type_name())).collect()
    };
    let mut requests = types("AnyRequest");
    let responses = types("AnyResponse");
    let calls = [read::CALLS, write::CALLS, watch::CALLS, admin::CALLS, backups::CALLS].concat();
    for (request, path, field) in calls {
        let (input, output) = methods[path];
        assert_eq!(input.strip_prefix(PACKAGE), Some(request), "{path}");
        if field > 0 {
            let field = i32::from(field);
            assert_eq!(requests.remove(&field), Some(input), "{path}");
            assert_eq!(responses.get(&field), Some(&output), "{path}");
        }
    }
    assert!(methods.contains_key(ChangeRing::PATH));
    assert!(requests.is_empty(), "nobody sends {requests:?} by a stream");
}
