//! Tests of calls that are pipelined over a shared stream.

use std::collections::BTreeMap;

use coterie_proto::v1;
use prost::Message;
use prost_types::FileDescriptorSet;
use tokio::task::yield_now;

use super::connect_client;
use super::fake::{FakeCluster, RecordedRequest, ScriptedBehavior};
use crate::transport::Call;
use crate::{ChangeRing, Outcome, admin, backups, read, watch, write};

const PACKAGE: &str = ".coterie.v1.";

/// Returns, for each request, whether it arrived on a pipeline stream.
fn pipelined_flags(seen: &[RecordedRequest]) -> Vec<bool> {
    seen.iter().map(|seen| seen.is_pipelined).collect()
}

#[tokio::test]
async fn hanging_call_does_not_block_others() {
    let cluster = FakeCluster::start(1);
    cluster.script_behaviors(0, [ScriptedBehavior::Hang]);
    let keyspace = connect_client(&cluster).keyspace("default");
    let hanging = tokio::spawn(keyspace.put("k", "x").into_future());
    while cluster.contacted_nodes().is_empty() {
        yield_now().await;
    }
    let others = (0..100).map(|number| tokio::spawn(keyspace.put(number.to_string(), "x").send()));
    for other in others.collect::<Vec<_>>() {
        other.await.expect("no panic").expect("a response");
    }
    assert!(!hanging.is_finished());
    assert_eq!(pipelined_flags(&cluster.recorded_requests()), [true; 101]);
}

#[tokio::test]
async fn large_value_is_sent_as_unary_call() {
    let cluster = FakeCluster::start(1);
    let keyspace = connect_client(&cluster).keyspace("default");
    keyspace.put("k", vec![7; 1 << 20]).await.expect("a response");
    let value = keyspace.get("k").await.expect("a response").expect("a value");
    assert_eq!(value.bytes.len(), 1 << 20);
    assert_eq!(pipelined_flags(&cluster.recorded_requests()), [false, true]);
}

#[tokio::test]
async fn node_without_pipelining_gets_unary_calls_until_upgraded() {
    let mut cluster = FakeCluster::start(1);
    cluster.set_pipelining_unsupported(true);
    let keyspace = connect_client(&cluster).keyspace("strong");
    for _ in 0..3 {
        keyspace.append("k", "x").await.expect("a response");
    }
    assert_eq!(
        (cluster.executed_write_count(), pipelined_flags(&cluster.recorded_requests())),
        (3, vec![false; 3])
    );
    cluster.set_pipelining_unsupported(false);
    cluster.restart(0);
    while cluster.recorded_requests().last().is_some_and(|seen| !seen.is_pipelined) {
        keyspace.append("k", "x").await.expect("a response");
    }
}

#[tokio::test]
async fn graceful_stream_close_loses_no_calls() {
    let cluster = FakeCluster::start(1);
    cluster.close_streams_after_each_response();
    let keyspace = connect_client(&cluster).keyspace("default");
    // These writes are not marked idempotent, so the client would not retry a write that was lost
    // when its stream closed. Such a write would fail the test.
    let writes = (0..300).map(|number| tokio::spawn(keyspace.put(number.to_string(), "x").send()));
    for write in writes.collect::<Vec<_>>() {
        write.await.expect("no panic").expect("a response");
    }
    assert_eq!(cluster.executed_write_count(), 300);
}

#[tokio::test]
async fn sent_calls_have_unknown_outcome_when_stream_breaks() {
    let mut cluster = FakeCluster::start(1);
    cluster.script_behaviors(0, [ScriptedBehavior::ExecuteAndHang]);
    let keyspace = connect_client(&cluster).keyspace("default");
    let writing = tokio::spawn(keyspace.put("k", "x").into_future());
    while cluster.executed_write_count() == 0 {
        yield_now().await;
    }
    cluster.stop(0);
    let error = writing.await.expect("no panic").expect_err("no response");
    assert_eq!((error.code(), error.outcome()), ("no_answer", Outcome::Unknown));
}

#[test]
fn rpc_paths_and_field_numbers_match_proto_descriptors() {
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
        let fields =
            messages.filter(|message| message.name() == name).flat_map(|message| &message.field);
        fields.map(|field| (field.number(), field.type_name())).collect()
    };
    let mut requests = types("AnyRequest");
    let responses = types("AnyResponse");
    let calls = [
        read::CALLS,
        crate::elements::CALLS,
        crate::put_many::CALLS,
        crate::range_delete::CALLS,
        crate::record::CALLS,
        crate::stamped::CALLS,
        write::CALLS,
        crate::write_batch::CALLS,
        watch::CALLS,
        admin::CALLS,
        backups::CALLS,
    ]
    .concat();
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
    assert!(requests.is_empty(), "these requests are never pipelined: {requests:?}");
}
