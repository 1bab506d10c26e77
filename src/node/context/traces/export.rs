//! Exports finished spans to a collector using the OpenTelemetry protocol (OTLP) over HTTP with
//! JSON encoding.
//!
//! Request handlers never contact the collector. They only append spans to a bounded queue, and one
//! task sends the queued spans in batches. It retries one batch at a time, a limited number of
//! times. Spans that do not fit in the queue meanwhile are dropped and counted.
//!
//! The OpenTelemetry SDK is not used, because it would add seven crates, and reads clocks and
//! random numbers that the simulation cannot replace.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::membership::MemberSet;
use coterie_core::types::trace::TraceParent;
use coterie_core::types::{Moment, NodeId};
use coterie_primitives::backoff::BackoffPolicy;
use coterie_proto::v1::Activity;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;

use crate::config::CollectorUrl;
use crate::context::env::{Env, run_blocking};
use crate::context::start_error::StartError;
use crate::context::traces::collector::{Collector, ExportError, ExportResponse};
use crate::telemetry::Metrics;

/// Maximum number of spans waiting to be exported (about 3 MiB).
const MAX_QUEUED_SPANS: usize = 16 << 10;

/// Maximum number of spans per export request, as in the OpenTelemetry SDKs.
const MAX_BATCH_SPANS: usize = 512;

/// How long to wait before exporting a partial batch.
const EXPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of attempts to export one batch. Without `Retry-After`, they span 24 to 48 s.
const MAX_ATTEMPTS: u32 = 8;

/// The delays between attempts, unless the collector requests its own.
const RETRY_BACKOFF: BackoffPolicy =
    BackoffPolicy::new(Duration::from_millis(500), Duration::from_secs(16));

/// Lower bound of a delay that the collector requests, so that `Retry-After: 0` causes no flood.
const MIN_RETRY_AFTER: Duration = Duration::from_millis(250);

/// Upper bound of a delay that the collector requests, so that one response cannot end tracing.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(3600);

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
    collector: Collector,
    /// The OTLP resource attributes of this node.
    resource: Value,
    records: Mutex<VecDeque<SpanRecord>>,
    batch_full: Notify,
    state: Mutex<ExportState>,
}

/// The result of the last export.
#[derive(Default)]
struct ExportState {
    /// The batch to send again before any other.
    retry: Option<Batch>,
    /// No request is sent before this time.
    paused_until: Moment,
    /// Why the export failed, if it did.
    error: Option<String>,
    /// The collector's report of a partial success, if it sent one.
    warning: Option<String>,
}

/// An encoded export request.
struct Batch {
    body: Bytes,
    spans: u64,
    failed_attempts: u32,
}

impl SpanQueue {
    /// Creates a queue for the collector at `endpoint`. Fails if the endpoint uses TLS and the
    /// system has no root certificates.
    pub(crate) fn new(
        endpoint: &CollectorUrl,
        node: NodeId,
        name: &str,
        env: Arc<dyn Env>,
        metrics: Arc<Metrics>,
    ) -> Result<SpanQueue, StartError> {
        let resource = to_otlp_attributes([
            ("service.name", Some("coterie")),
            ("service.version", Some(env!("CARGO_PKG_VERSION"))),
            ("service.instance.id", Some(&node.to_string())),
            ("coterie.node.name", Some(name)),
        ]);
        Ok(SpanQueue {
            env,
            metrics,
            collector: Collector::new(endpoint)?,
            resource,
            records: Mutex::default(),
            batch_full: Notify::new(),
            state: Mutex::default(),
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

    /// Waits until a batch is due, but no longer than [`EXPORT_INTERVAL`].
    pub(crate) async fn wait_for_batch(&self) {
        let now = self.env.now();
        let paused_until = self.state.lock().paused_until;
        if now < paused_until {
            return self.env.sleep_until(paused_until.min(now + EXPORT_INTERVAL)).await;
        }
        if self.records.lock().len() >= MAX_BATCH_SPANS {
            return;
        }
        tokio::select! { biased;
            () = self.batch_full.notified() => {}
            () = self.env.sleep_until(now + EXPORT_INTERVAL) => {}
        }
    }

    /// Sends the batch that awaits a retry, or else the oldest queued spans. Does nothing during a
    /// backoff. `members` is used to look up the node names that the spans refer to.
    pub(crate) async fn send_batch(self: &Arc<Self>, members: MemberSet) {
        if self.env.now() < self.state.lock().paused_until {
            return;
        }
        let retry = self.state.lock().retry.take();
        let batch = match retry {
            Some(batch) => Some(batch),
            None => self.take_batch(members).await,
        };
        let Some(batch) = batch else { return };
        match self.collector.export(batch.body.clone(), &*self.env).await {
            Ok(response) => self.on_response(&batch, &response),
            Err(error) => self.on_failure(batch, &error),
        }
    }

    async fn take_batch(self: &Arc<Self>, members: MemberSet) -> Option<Batch> {
        let records: Vec<SpanRecord> = {
            let mut records = self.records.lock();
            let count = records.len().min(MAX_BATCH_SPANS);
            records.drain(..count).collect()
        };
        if records.is_empty() {
            return None;
        }
        let queue = Arc::clone(self);
        let spans = records.len() as u64;
        let body = run_blocking(&*self.env, move || queue.encode_batch(&records, &members)).await;
        Some(Batch { body: body.into(), spans, failed_attempts: 0 })
    }

    fn on_response(&self, batch: &Batch, response: &ExportResponse) {
        let rejected = response.rejected_spans.min(batch.spans);
        self.metrics.trace_spans_sent.inc_by(batch.spans - rejected);
        self.metrics.trace_spans_rejected.inc_by(rejected);
        self.metrics.trace_spans_dropped.inc_by(rejected);
        let message = &response.message;
        let warning = (rejected > 0 || !message.is_empty()).then(|| {
            format!("the collector rejected {rejected} of {} spans: {message:?}", batch.spans)
        });
        let mut state = self.state.lock();
        if let (None, Some(warning)) = (&state.warning, &warning) {
            tracing::warn!(url = %self.collector.url, "{warning}");
        }
        *state = ExportState { warning, ..ExportState::default() };
    }

    fn on_failure(&self, batch: Batch, error: &ExportError) {
        // The delay also applies to the next batch, if this one is dropped.
        let delay = match error.retry_after() {
            Some(delay) => delay.clamp(MIN_RETRY_AFTER, MAX_RETRY_AFTER),
            None => RETRY_BACKOFF.jittered_delay(batch.failed_attempts, self.env.random()),
        };
        let batch = Batch { failed_attempts: batch.failed_attempts + 1, ..batch };
        let mut state = self.state.lock();
        state.paused_until = self.env.now() + delay;
        if error.is_retryable() && batch.failed_attempts < MAX_ATTEMPTS {
            state.retry = Some(batch);
        } else {
            self.metrics.trace_spans_dropped.inc_by(batch.spans);
        }
        if state.error.replace(error.to_string()).is_none() {
            tracing::warn!(url = %self.collector.url, %error,
                "failed to export traces; check the collector at --otlp-endpoint");
        }
    }

    /// Returns the exporter's entry in `coterie status`.
    pub(crate) fn activity_status(&self) -> Activity {
        let url = &self.collector.url;
        let queued = self.records.lock().len() as u64;
        let export = self.state.lock();
        let queued = queued + export.retry.as_ref().map_or(0, |batch| batch.spans);
        let sent = self.metrics.trace_spans_sent.get();
        let dropped = self.metrics.trace_spans_dropped.get();
        let counts = format!("{sent} spans sent, {queued} queued, {dropped} dropped");
        let warning = export.warning.as_ref().map(|it| format!("; {it}")).unwrap_or_default();
        let (state, detail) = match &export.error {
            Some(error) => ("waiting", format!("cannot export to {url} ({error}); {counts}")),
            None if queued > 0 => ("busy", format!("to {url}: {counts}{warning}")),
            None => ("idle", format!("to {url}: {counts}{warning}")),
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
