//! Sends finished spans to a collector, by OTLP over HTTP with JSON (decision 0028).
//!
//! Requests only append to a bounded queue. One task sends it in batches. A batch that the
//! collector does not take is dropped and counted: traces are not worth a node's memory.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;
use ureq::Agent;
use ureq::tls::TlsConfig;

use crate::node::context::env::{Env, run_blocking};
use crate::node::context::status::Activity;
use crate::protocol::membership::MemberSet;
use crate::protocol::trace::TraceParent;
use crate::telemetry::Metrics;
use crate::tls::public::trust;
use crate::types::NodeId;

/// Finished spans that wait to be sent: about 3 MiB.
const QUEUED_MAX: usize = 16 << 10;

/// Spans in one request to the collector, as in OpenTelemetry's own libraries.
const BATCH_MAX: usize = 512;

/// How long spans gather unless they fill a batch.
const EXPORT_INTERVAL: Duration = Duration::from_secs(1);

/// How long the collector may take for one batch. A node that stops waits for it.
const EXPORT_TIME_MAX: Duration = Duration::from_secs(3);

/// The status of a span that failed, by its number in OTLP.
const STATUS_ERROR: u8 = 2;

/// The kind of a span, by its number in OTLP.
#[derive(Clone, Copy)]
pub(super) enum Kind {
    Internal = 1,
    Server = 2,
    Client = 3,
}

/// All that a span tells. It has no room for a key or a value.
#[derive(Clone)]
pub(super) struct Record {
    /// The trace, and the span above this one: 0 if there is none.
    pub(super) parent: TraceParent,
    pub(super) id: u64,
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    /// Microseconds since 1970.
    pub(super) began_us: u64,
    pub(super) took: Option<Duration>,
    pub(super) keyspace: Option<String>,
    /// The node at the other end.
    pub(super) peer: Option<NodeId>,
    /// The result of a client request, as in the metrics.
    pub(super) result: Option<&'static str>,
    pub(super) error: Option<Cow<'static, str>>,
}

/// Finished spans, and the collector that they go to.
pub(crate) struct SpanQueue {
    pub(super) env: Arc<dyn Env>,
    pub(super) metrics: Arc<Metrics>,
    url: String,
    agent: Agent,
    /// The attributes of this node.
    resource: Value,
    records: Mutex<VecDeque<Record>>,
    batch_full: Notify,
    /// Why the last batch was not taken.
    trouble: Mutex<Option<String>>,
}

impl SpanQueue {
    /// An empty queue for the collector at `endpoint`. Fails if that needs TLS, and the system has
    /// no authorities.
    pub(crate) fn new(
        endpoint: &str,
        (node, name): (NodeId, &str),
        env: Arc<dyn Env>,
        metrics: Arc<Metrics>,
    ) -> Result<SpanQueue, String> {
        let tls = match endpoint.starts_with("https:") {
            true => trust(std::env::var("SSL_CERT_FILE").ok(), "SSL_CERT_FILE")?,
            false => TlsConfig::default(),
        };
        let config = Agent::config_builder().tls_config(tls).timeout_global(Some(EXPORT_TIME_MAX));
        let resource = attributes([
            ("service.name", Some("coterie")),
            ("service.version", Some(env!("CARGO_PKG_VERSION"))),
            ("service.instance.id", Some(&node.to_string())),
            ("coterie.node.name", Some(name)),
        ]);
        let base = endpoint.trim_end_matches('/').trim_end_matches("/v1/traces");
        Ok(SpanQueue {
            env,
            metrics,
            url: format!("{base}/v1/traces"),
            agent: config.max_redirects(0).build().into(),
            resource,
            records: Mutex::default(),
            batch_full: Notify::new(),
            trouble: Mutex::default(),
        })
    }

    pub(super) fn push(&self, record: Record) {
        let mut records = self.records.lock();
        if records.len() >= QUEUED_MAX {
            self.metrics.trace_spans_dropped.inc();
            return;
        }
        records.push_back(record);
        if records.len() == BATCH_MAX {
            self.batch_full.notify_one();
        }
    }

    /// Resolves when it is time to send. After a failure that is never before the interval is over.
    pub(crate) async fn due(&self) {
        let works = self.trouble.lock().is_none();
        if works && self.records.lock().len() >= BATCH_MAX {
            return;
        }
        tokio::select! { biased;
            () = self.batch_full.notified(), if works => {}
            () = self.env.sleep_until(self.env.now() + EXPORT_INTERVAL) => {}
        }
    }

    /// Sends the oldest spans as one batch. Peers get their names from `members`.
    pub(crate) async fn send_batch(self: &Arc<Self>, members: MemberSet) {
        let batch: Vec<Record> = {
            let mut records = self.records.lock();
            let count = records.len().min(BATCH_MAX);
            records.drain(..count).collect()
        };
        if batch.is_empty() {
            return;
        }
        let queue = Arc::clone(self);
        let count = batch.len() as u64;
        let trouble = run_blocking(&*self.env, move || queue.post(&batch, &members)).await.err();
        let Metrics { trace_spans_sent: sent, trace_spans_dropped: dropped, .. } = &*self.metrics;
        if trouble.is_none() { sent } else { dropped }.inc_by(count);
        let before = std::mem::replace(&mut *self.trouble.lock(), trouble.clone());
        if let (None, Some(error)) = (before, trouble) {
            tracing::warn!(url = %self.url, %error, "the collector takes no traces");
        }
    }

    /// The line of `coterie status`.
    pub(crate) fn activity(&self) -> Activity {
        let url = &self.url;
        let queued = self.records.lock().len();
        let sent = self.metrics.trace_spans_sent.get();
        let dropped = self.metrics.trace_spans_dropped.get();
        let counts = format!("{sent} spans sent, {queued} queued, {dropped} dropped");
        let (state, detail) = match &*self.trouble.lock() {
            Some(error) => ("waiting", format!("{url} takes no spans ({error}); {counts}")),
            None => (if queued > 0 { "busy" } else { "idle" }, format!("to {url}: {counts}")),
        };
        Activity { name: "traces", state, detail }
    }

    fn post(&self, batch: &[Record], members: &MemberSet) -> Result<(), String> {
        let spans: Vec<Value> = batch.iter().map(|record| record.json(members)).collect();
        let mut body = json!({ "resourceSpans": [{
            "resource": { "attributes": self.resource },
            "scopeSpans": [{ "scope": { "name": "coterie" } }],
        }] });
        body["resourceSpans"][0]["scopeSpans"][0]["spans"] = spans.into();
        let request = self.agent.post(&self.url).content_type("application/json");
        let mut answer = request.send(body.to_string()).map_err(|error| error.to_string())?;
        // The connection is used again only if the answer was read.
        let _unread = answer.body_mut().read_to_vec();
        let status = answer.status();
        if status.is_success() { Ok(()) } else { Err(format!("http status: {status}")) }
    }
}

impl Record {
    /// The span in OTLP's JSON, which has ids in hexadecimal and 64-bit numbers as strings.
    fn json(&self, members: &MemberSet) -> Value {
        let TraceParent { trace: [high, low], span: parent, .. } = self.parent;
        let began_ns = u128::from(self.began_us) * 1000;
        let status = self.error.as_ref().map(|it| json!({ "code": STATUS_ERROR, "message": it }));
        let peer = self.peer.and_then(|peer| members.get(peer));
        json!({
            "traceId": format!("{high:016x}{low:016x}"),
            "spanId": format!("{:016x}", self.id),
            "parentSpanId": if parent == 0 { String::new() } else { format!("{parent:016x}") },
            "name": self.name,
            "kind": self.kind as u8,
            "startTimeUnixNano": began_ns.to_string(),
            "endTimeUnixNano": (began_ns + self.took.unwrap_or_default().as_nanos()).to_string(),
            "attributes": attributes([
                ("db.namespace", self.keyspace.as_deref()),
                ("coterie.result", self.result),
                ("coterie.peer.id", self.peer.map(|peer| peer.to_string()).as_deref()),
                ("coterie.peer.name", peer.map(|peer| peer.name.as_str())),
            ]),
            "status": status.unwrap_or_else(|| json!({})),
        })
    }
}

fn attributes<const N: usize>(pairs: [(&str, Option<&str>); N]) -> Value {
    let attribute = |(key, value): (&str, Option<&str>)| {
        Some(json!({ "key": key, "value": { "stringValue": value? } }))
    };
    pairs.into_iter().filter_map(attribute).collect()
}
