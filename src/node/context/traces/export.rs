//! Exports finished spans to a collector using the OpenTelemetry protocol (OTLP) over HTTP with
//! JSON encoding. See design decision 0090.
//!
//! Request handlers never contact the collector. They only append spans to a bounded queue, and one
//! task sends the queued spans in batches. If the collector does not accept a batch, the batch is
//! dropped and counted, so that tracing cannot exhaust memory.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::membership::MemberSet;
use coterie_core::types::NodeId;
use coterie_core::types::trace::TraceParent;
use coterie_net::peer::link::format_error_chain;
use coterie_net::tls::public::{http_client_builder, trusted_ca_certificates};
use coterie_proto::v1::Activity;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;

use crate::context::env::{Env, run_blocking};
use crate::context::start_error::StartError;
use crate::telemetry::Metrics;

/// Maximum number of spans waiting to be exported (about 3 MiB).
const MAX_QUEUED_SPANS: usize = 16 << 10;

/// Maximum number of spans per export request, as in the OpenTelemetry SDKs.
const MAX_BATCH_SPANS: usize = 512;

/// How long to wait before exporting a partial batch.
const EXPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout of an export request. It also bounds how long shutdown waits for an export that is in
/// flight.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The OTLP status code of a failed span.
const STATUS_ERROR: u8 = 2;

/// The OTLP span kind.
#[derive(Clone, Copy)]
pub(super) enum SpanKind {
    Internal = 1,
    Server = 2,
    Client = 3,
}

/// The exported data of a span. It deliberately has no field for a stored key or value, so that
/// user data is never sent to the trace collector.
#[derive(Clone)]
pub(super) struct SpanRecord {
    /// The trace ID and the parent span ID, which is 0 for a root span.
    pub(super) parent: TraceParent,
    pub(super) id: u64,
    pub(super) name: &'static str,
    pub(super) kind: SpanKind,
    /// Start time, in microseconds since the Unix epoch.
    pub(super) start_us: u64,
    pub(super) duration: Option<Duration>,
    pub(super) keyspace: Option<String>,
    /// The consistency level that a client request names.
    pub(super) level: Option<&'static str>,
    /// The other node in the replica request that this span covers. `None` for local work.
    pub(super) peer: Option<NodeId>,
    /// The result code of a client request: `ok` or an error code, with the same values as the
    /// labels of the request metrics.
    pub(super) result: Option<&'static str>,
    pub(super) error: Option<Cow<'static, str>>,
}

/// A queue of finished spans, and the client that exports them.
pub(crate) struct SpanQueue {
    pub(super) env: Arc<dyn Env>,
    pub(super) metrics: Arc<Metrics>,
    url: String,
    client: reqwest::Client,
    /// The OTLP resource attributes of this node.
    resource: Value,
    records: Mutex<VecDeque<SpanRecord>>,
    batch_full: Notify,
    /// The error of the last export, if it failed.
    last_error: Mutex<Option<String>>,
}

/// The reason why a batch of spans was not exported.
#[derive(Debug, thiserror::Error)]
enum ExportError {
    #[error("{}", format_error_chain(.0))]
    Request(#[from] reqwest::Error),
    #[error("the collector responded with http status: {0}")]
    Status(http::StatusCode),
}

impl SpanQueue {
    /// Creates a queue for the collector at `endpoint`. Fails if the endpoint uses TLS and the
    /// system has no root certificates.
    pub(crate) fn new(
        endpoint: &str,
        node: NodeId,
        name: &str,
        env: Arc<dyn Env>,
        metrics: Arc<Metrics>,
    ) -> Result<SpanQueue, StartError> {
        const FAILURE: &str = "cannot export traces (--otlp-endpoint)";
        let roots = match endpoint.starts_with("https:") {
            true => trusted_ca_certificates(std::env::var("SSL_CERT_FILE").ok(), "SSL_CERT_FILE")
                .map_err(|error| StartError::new(FAILURE, &error))?,
            false => Vec::new(),
        };
        let client = http_client_builder(roots).timeout(EXPORT_TIMEOUT).build();
        let client = client.map_err(|error| StartError::new(FAILURE, &error))?;
        let resource = to_otlp_attributes([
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
            client,
            resource,
            records: Mutex::default(),
            batch_full: Notify::new(),
            last_error: Mutex::default(),
        })
    }

    /// Queues a finished span for export, or drops it if the queue is full.
    pub(super) fn push(&self, record: SpanRecord) {
        let mut records = self.records.lock();
        if records.len() >= MAX_QUEUED_SPANS {
            self.metrics.trace_spans_dropped.inc();
            return;
        }
        records.push_back(record);
        if records.len() == MAX_BATCH_SPANS {
            self.batch_full.notify_one();
        }
    }

    /// Waits until a full batch of spans is queued or [`EXPORT_INTERVAL`] has passed. If the last
    /// export failed, waits the whole interval even if a batch is full.
    pub(crate) async fn wait_for_batch(&self) {
        let is_healthy = self.last_error.lock().is_none();
        if is_healthy && self.records.lock().len() >= MAX_BATCH_SPANS {
            return;
        }
        tokio::select! { biased;
            () = self.batch_full.notified(), if is_healthy => {}
            () = self.env.sleep_until(self.env.now() + EXPORT_INTERVAL) => {}
        }
    }

    /// Sends the oldest queued spans to the collector as one batch. `members` is used to look up
    /// the node names that the spans refer to.
    pub(crate) async fn send_batch(self: &Arc<Self>, members: MemberSet) {
        let batch: Vec<SpanRecord> = {
            let mut records = self.records.lock();
            let count = records.len().min(MAX_BATCH_SPANS);
            records.drain(..count).collect()
        };
        if batch.is_empty() {
            return;
        }
        let queue = Arc::clone(self);
        let count = batch.len() as u64;
        let body = run_blocking(&*self.env, move || queue.encode_batch(&batch, &members)).await;
        let last_error = self.post_to_collector(body).await.err().map(|error| error.to_string());
        let Metrics { trace_spans_sent: sent, trace_spans_dropped: dropped, .. } = &*self.metrics;
        if last_error.is_none() { sent } else { dropped }.inc_by(count);
        let before = std::mem::replace(&mut *self.last_error.lock(), last_error.clone());
        if let (None, Some(error)) = (before, last_error) {
            tracing::warn!(url = %self.url, %error,
                "failed to export traces; check the collector at --otlp-endpoint");
        }
    }

    /// Returns the exporter's entry in `coterie status`.
    pub(crate) fn activity_status(&self) -> Activity {
        let url = &self.url;
        let queued = self.records.lock().len();
        let sent = self.metrics.trace_spans_sent.get();
        let dropped = self.metrics.trace_spans_dropped.get();
        let counts = format!("{sent} spans sent, {queued} queued, {dropped} dropped");
        let (state, detail) = match &*self.last_error.lock() {
            Some(error) => ("waiting", format!("cannot export to {url} ({error}); {counts}")),
            None => (if queued > 0 { "busy" } else { "idle" }, format!("to {url}: {counts}")),
        };
        Activity::new("traces", state, detail)
    }

    fn encode_batch(&self, batch: &[SpanRecord], members: &MemberSet) -> String {
        let spans: Vec<Value> = batch.iter().map(|record| record.to_json(members)).collect();
        let mut body = json!({ "resourceSpans": [{
            "resource": { "attributes": self.resource },
            "scopeSpans": [{ "scope": { "name": "coterie" } }],
        }] });
        body["resourceSpans"][0]["scopeSpans"][0]["spans"] = spans.into();
        body.to_string()
    }

    async fn post_to_collector(&self, body: String) -> Result<(), ExportError> {
        let request = self.client.post(&self.url).header("content-type", "application/json");
        let mut response = request.body(body).send().await?;
        // The connection is reused only if the response body has been read.
        while let Ok(Some(_discarded)) = response.chunk().await {}
        let status = response.status();
        if status.is_success() { Ok(()) } else { Err(ExportError::Status(status)) }
    }
}

impl SpanRecord {
    /// Encodes the span as OTLP JSON, which uses hexadecimal IDs and strings for 64-bit integers.
    fn to_json(&self, members: &MemberSet) -> Value {
        let TraceParent { trace: [high, low], span: parent, .. } = self.parent;
        let start_ns = u128::from(self.start_us) * 1000;
        let status =
            self.error.as_ref().map(|message| json!({ "code": STATUS_ERROR, "message": message }));
        let peer = self.peer.and_then(|peer| members.get(peer));
        json!({
            "traceId": format!("{high:016x}{low:016x}"),
            "spanId": format!("{:016x}", self.id),
            "parentSpanId": if parent == 0 { String::new() } else { format!("{parent:016x}") },
            "name": self.name,
            "kind": self.kind as u8,
            "startTimeUnixNano": start_ns.to_string(),
            "endTimeUnixNano": (start_ns + self.duration.unwrap_or_default().as_nanos()).to_string(),
            "attributes": to_otlp_attributes([
                ("db.namespace", self.keyspace.as_deref()),
                ("coterie.level", self.level),
                ("coterie.result", self.result),
                ("coterie.peer.id", self.peer.map(|peer| peer.to_string()).as_deref()),
                ("coterie.peer.name", peer.map(|peer| peer.name.as_str())),
            ]),
            "status": status.unwrap_or_else(|| json!({})),
        })
    }
}

fn to_otlp_attributes<const N: usize>(pairs: [(&str, Option<&str>); N]) -> Value {
    let attribute = |(key, value): (&str, Option<&str>)| {
        Some(json!({ "key": key, "value": { "stringValue": value? } }))
    };
    pairs.into_iter().filter_map(attribute).collect()
}
