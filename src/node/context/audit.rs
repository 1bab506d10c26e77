//! The audit log: records changes and rejected requests as one JSON object per line.
//!
//! * Requests never wait for the disk. Events are queued in memory and written by a dedicated
//!   thread. If the queue is full, audited requests are rejected before they run, so the event of
//!   an executed request is never dropped.
//! * Data requests, administrative actions and rejections each have a separate capacity in the
//!   queue. Rejections that exceed theirs are dropped, and a `lines_lost` event reports how many.
//! * Any client can trigger rejections, so the logging of rejections is rate limited per user, with
//!   one shared limit for unauthenticated clients. A `rejections_suppressed` event reports how many
//!   were omitted. Admin calls have a separate limit, so that a flood of other requests cannot hide
//!   them.
//! * Every field that a client controls has a size limit.
//! * Every key of a request has its own line. The writer thread formats these lines in chunks, so
//!   a queued event needs memory only for its keys.
//! * If the log file is moved away, for example by log rotation, a new file is created.
//!
//! The log contains no secrets: a [`Caller`](coterie_core::cluster::access::Caller) holds only the
//! hash of its token, and stored values are never logged.
//!
//! A key is cut after 2,048 bytes, and no line exceeds 64 KiB.
//!
//! An RPC that the user may not call has no `request`, because it is rejected before its message is
//! read. A malformed request is logged with the known fields, as `unparsed` if its operation is
//! unknown; a write that cannot be parsed counts as a read too, and an undecodable gRPC message is
//! logged if any keyspace is audited. A file that the node creates is readable only by its owner.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::access::AccessError;
use coterie_core::cluster::system::keyspace::DEFAULT_KEYSPACE_NAME;
use coterie_core::cluster::system::rejection::MAX_NAME_BYTES;
use coterie_core::collection::store::accesses::{MAX_AUDITED_KEY_BYTES, shorten_for_audit};
use coterie_core::kv::RequestError;
use coterie_core::load::rate_limiter::KeyedRateLimiter;
use coterie_core::text::escape_line;
use coterie_core::types::{Key, Moment, hex};
use coterie_proto::v1::Activity;
use futures_util::future::{FutureExt, OptionFuture, Shared};
use parking_lot::{Condvar, Mutex};
use prost_types::Timestamp;
use serde_json::Value;
use tokio::sync::oneshot;

use crate::context::env::Env;

/// Limit on the total size of the queued events of one [`EventClass`], excluding the largest.
///
/// The largest event is already bounded by the request size limit. Excluding it prevents a single
/// large request from filling the queue, which would drop that event or the events that follow.
const MAX_QUEUE_BYTES: usize = 8 << 20;

/// The bytes of each [`EventClass`] that a user may queue even if other users have filled the queue.
const USER_RESERVE_BYTES: usize = 256 << 10;

/// The writer thread buffers formatted lines up to this size before writing them.
const CHUNK_BYTES: usize = 64 << 10;

/// Maximum size of the `request` field before its control characters are escaped.
const MAX_REQUEST_BYTES: usize = 8 << 10;

/// Maximum size of a user name, and of each string in an oversized `request` field.
const MAX_TEXT_BYTES: usize = 256;

/// Maximum number of rejections logged per second for one user, or for all unauthenticated clients
/// together. Admin calls and other requests are counted separately.
const MAX_REJECTIONS_PER_SECOND: u64 = 10;

/// Allows one second's rejections at once, including the one that overdraws the limit.
const REJECTION_BURST: Duration = Duration::from_millis(1000 - 1000 / MAX_REJECTIONS_PER_SECOND);

/// The RPCs that need no authentication. Their rejections count against the log rate limit for
/// ordinary requests, not the one for admin calls. Otherwise an anonymous client could flood these
/// RPCs to use up the admin limit, and rejected admin calls would go unlogged.
const UNAUTHENTICATED_CALLS: [&str; 2] = ["Enroll", "LogIn"];

/// How often the writer thread checks for dropped lines that it has not reported yet, and retries a
/// failed write.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long shutdown waits for the remaining lines to be written.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The value of the audit log path that means "write to stderr instead of a file".
const STDERR: &str = "stderr";

/// The largest write to a pipe that is atomic (`PIPE_BUF` on Linux). If the audit log shares stderr
/// with the server log, a larger write could be interleaved with server log lines.
const MAX_WRITE_BYTES: usize = 4096;

/// Outcome of a successful request.
pub const OUTCOME_DONE: &str = "done";
/// The logged outcome of a command in a procedure call that failed without changing any key.
pub const OUTCOME_FAILED: &str = "failed";
/// The logged outcome of a command in a procedure call that failed but may have changed keys.
pub const OUTCOME_PARTIAL: &str = "partial";
/// The logged outcome of a rejected request or connection that has no more specific error code.
pub const OUTCOME_REJECTED: &str = "rejected";
/// The logged outcome of a request whose caller lacks a permission.
pub const OUTCOME_DENIED: &str = "permission_denied";
/// The logged outcome of a request whose caller has no valid credentials.
const OUTCOME_UNAUTHENTICATED: &str = "unauthenticated";
/// The logged outcome of a request that was canceled before it finished, for example because its
/// client disconnected.
pub const OUTCOME_UNKNOWN: &str = "unknown";
/// The outcomes that count as rejections and are rate limited.
const REJECTION_OUTCOMES: [&str; 3] = [OUTCOME_REJECTED, OUTCOME_UNAUTHENTICATED, OUTCOME_DENIED];

/// Names of the events that report missing lines. The first reports lines that were dropped because
/// the queue was full. The second reports rejections that were omitted by the rate limit.
const GAP_EVENTS: [&str; 2] = ["lines_lost", "rejections_suppressed"];

/// A category of events. Each category has a separate capacity in the queue.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EventClass {
    /// A data request that started while the queue had space. Its event is never dropped, so the
    /// queue can exceed [`MAX_QUEUE_BYTES`]. The limits on requests in flight bound the excess.
    Data,
    /// An administrative action. Like that of a data request, its event is never dropped.
    Admin,
    /// A request that was denied, or that started while the queue was full.
    Rejection,
}

/// An audited action. It is logged when dropped, so that requests canceled by the client are
/// recorded too.
pub struct AuditEvent {
    log: Arc<AuditLog>,
    class: EventClass,
    /// The RPC name, or a lowercase name for other events.
    event: &'static str,
    /// The name of the Redis command, or `None` for other requests.
    pub(crate) command: Option<&'static str>,
    address: Option<SocketAddr>,
    /// The name of the user who performed the action, or `None` if no user was identified.
    pub user: Option<String>,
    /// The keyspace that the request named. If it is `None` and the request accessed keys, the
    /// default keyspace is logged.
    pub keyspace: Option<Arc<str>>,
    /// The keys that the request accessed. One log line is written per key. If access was denied,
    /// only the first key is logged.
    pub(crate) keys: Vec<Key>,
    /// The total number of keys, if the request was denied and `keys` holds only the first.
    pub(crate) key_count: usize,
    /// The inclusive lower bound of a range. Empty if the request has none.
    pub(crate) start: Key,
    /// The exclusive upper bound of a range. Empty if the request has none.
    pub(crate) end: Key,
    /// `read` or `write`, if `keys` were accessed by a script or by `SORT`.
    pub(crate) access: Option<&'static str>,
    /// The request message, as JSON.
    pub request: Option<Value>,
    /// The integer reply of an administrative command, such as the number of closed connections.
    pub count: Option<i64>,
    /// The outcome to log, or `None` if the event should not be logged. A permission or
    /// authentication failure is always logged: `AuditEvent::set_outcome` then sets the outcome
    /// even if it was `None`.
    pub outcome: Option<&'static str>,
    /// The error code, if the outcome is [`OUTCOME_FAILED`] or [`OUTCOME_PARTIAL`].
    pub(crate) error: Option<&'static str>,
}

impl AuditEvent {
    /// Creates an event that is written to `log` when dropped. `event` is the RPC or event name,
    /// and `address` is the remote address, if known. The outcome starts as `unknown`, which is
    /// logged if the request is canceled before it finishes.
    pub fn new(
        log: &Arc<AuditLog>,
        event: &'static str,
        address: Option<SocketAddr>,
    ) -> AuditEvent {
        AuditEvent {
            log: Arc::clone(log),
            class: EventClass::Admin,
            event,
            command: None,
            address,
            user: None,
            keyspace: None,
            keys: Vec::new(),
            key_count: 0,
            start: Key::default(),
            end: Key::default(),
            access: None,
            request: None,
            count: None,
            outcome: Some(OUTCOME_UNKNOWN),
            error: None,
        }
    }

    /// Requests queue space for the event of a data request. `user` must already be set.
    ///
    /// If the queue is full, [`Self::is_rejected`] returns `true` and the request must not run.
    pub(crate) fn request_queue_space(&mut self) {
        let is_full = self.log.is_full_for(EventClass::Data, self.user.as_deref());
        self.class = if is_full { EventClass::Rejection } else { EventClass::Data };
    }

    /// Requests queue space for the event of an administrative action. `user` must already be set.
    ///
    /// # Errors
    /// Fails if the queue is full. The action must then not run, and is logged as a rejection.
    pub fn admit(&mut self) -> Result<(), RequestError> {
        let admitted = self.log.check_admin_capacity(self.user.as_deref());
        if let Err(error) = &admitted {
            self.class = EventClass::Rejection;
            self.set_outcome(Some(error));
        }
        admitted
    }

    /// Returns whether [`Self::request_queue_space`] found the queue full.
    pub(crate) fn is_rejected(&self) -> bool {
        self.class == EventClass::Rejection
    }

    /// Records the outcome of the request.
    pub(crate) fn set_outcome(&mut self, error: Option<&RequestError>) {
        self.set_denied_user(error);
        self.set_outcome_code(error.map(RequestError::code));
    }

    /// Attributes the event to the user that `error` names, if it is a denial.
    pub(crate) fn set_denied_user(&mut self, error: Option<&RequestError>) {
        if let Some(RequestError::Denied(
            AccessError::Forbidden { user, .. } | AccessError::Blocked { user },
        )) = error
        {
            self.user = Some(user.clone());
        }
    }

    /// Records the error code of the request, or its success if `code` is `None`.
    pub(crate) fn set_outcome_code(&mut self, code: Option<&'static str>) {
        let code = code.unwrap_or(OUTCOME_DONE);
        // A request that was denied access is logged even if it would otherwise not be audited.
        if matches!(code, OUTCOME_DENIED | OUTCOME_UNAUTHENTICATED) {
            self.outcome = Some(code);
            self.keep_first_key();
        }
        self.outcome = self.outcome.and(Some(code));
    }

    /// Creates an event for one command of a procedure call. The new event inherits the caller and
    /// the keyspace, and has no outcome yet.
    pub(crate) fn for_part(&self, event: &'static str, command: &'static str) -> AuditEvent {
        let mut part = AuditEvent::new(&self.log, event, self.address);
        part.class = self.class;
        part.command = Some(command);
        part.user.clone_from(&self.user);
        part.keyspace.clone_from(&self.keyspace);
        part.outcome = None;
        part
    }

    /// Prepares the event for the audit log's queue.
    ///
    /// The log has one line for each of the event's keys. The other fields are the same on every
    /// line, so they are formatted once, here.
    fn to_queued(&self, wall_ms: u64) -> QueuedEvent {
        // Omit a keyspace name that is too long to be valid, so that unauthenticated clients cannot
        // fill the disk by sending huge names.
        let keyspace = self.keyspace.as_deref();
        let keyspace = keyspace.or((!self.keys.is_empty()).then_some(DEFAULT_KEYSPACE_NAME));
        let keyspace = keyspace.filter(|name| name.len() <= MAX_NAME_BYTES);
        let shortened_request = self.request.as_ref().and_then(shorten_request);
        let is_request_truncated = shortened_request.is_some()
            || [&self.start, &self.end]
                .iter()
                .any(|bound| bound.as_bytes().len() > MAX_AUDITED_KEY_BYTES);
        let leading = [
            ("event", Some(self.event.into())),
            ("command", self.command.map(Value::from)),
            ("user", self.user.as_deref().map(|user| text_prefix(user, MAX_TEXT_BYTES).into())),
            ("address", self.address.map(|address| address.to_string().into())),
            ("keyspace", keyspace.map(Value::from)),
        ];
        let trailing = [
            key_field("start", "start_hex", self.start.as_bytes()),
            key_field("end", "end_hex", self.end.as_bytes()),
            ("keys", (self.key_count > self.keys.len()).then(|| self.key_count.into())),
            ("access", self.access.map(Value::from)),
            ("request", shortened_request.or_else(|| self.request.clone())),
            ("count", self.count.map(Value::from)),
            ("outcome", self.outcome.map(Value::from)),
            ("error", self.error.map(Value::from)),
        ];
        QueuedEvent {
            head: format_line_start(wall_ms, &self.log.node, &leading),
            keys: self.keys.iter().map(shorten_for_audit).collect(),
            tail: format_fields(&trailing),
            is_request_truncated,
        }
    }

    /// Queues the event, unless it has no outcome or is suppressed.
    fn enqueue(&mut self) {
        let Some(outcome) = self.outcome else { return };
        if self.is_rejected() {
            self.keep_first_key();
        }
        let class =
            if REJECTION_OUTCOMES.contains(&outcome) { EventClass::Rejection } else { self.class };
        let user = self.user.as_deref().unwrap_or_default();
        let wall_ms = self.log.env.wall_ms();
        if class == EventClass::Rejection {
            // Admin calls are logged under their RPC or command name, which starts in uppercase.
            // All other event names are lowercase.
            let is_admin_call = self.event.starts_with(char::is_uppercase);
            let is_admin_call = is_admin_call && !UNAUTHENTICATED_CALLS.contains(&self.event);
            if !self.log.should_log_rejection(user, is_admin_call, self.log.env.now()) {
                return;
            }
        }
        self.log.push(self.to_queued(wall_ms), class, user);
    }

    /// Reduces the event to a single line, with the first key and the number of keys.
    fn keep_first_key(&mut self) {
        self.key_count = self.key_count.max(self.keys.len());
        self.keys.truncate(1);
    }
}

/// Returns the error for a request whose event [was rejected](AuditEvent::is_rejected).
pub(crate) fn queue_full_error() -> RequestError {
    RequestError::Overloaded { limit: "the size of the audit log's queue", max: MAX_QUEUE_BYTES }
}

impl Drop for AuditEvent {
    fn drop(&mut self) {
        self.enqueue();
    }
}

/// An event in the queue. It produces one line for each key, or one line if it has no keys.
#[derive(Default)]
struct QueuedEvent {
    /// The formatted start of each line, up to the key.
    head: String,
    keys: Vec<Key>,
    /// The formatted fields that follow the key.
    tail: String,
    is_request_truncated: bool,
}

impl QueuedEvent {
    fn size_bytes(&self) -> usize {
        let keys = self.keys.iter().map(|key| size_of::<Key>() + key.as_bytes().len());
        size_of::<QueuedEvent>() + self.head.len() + self.tail.len() + keys.sum::<usize>()
    }

    fn line_count(&self) -> usize {
        self.keys.len().max(1)
    }

    /// Returns an iterator that formats the event's lines lazily.
    fn lines(&self) -> impl Iterator<Item = String> {
        (0..self.line_count()).map(move |index| self.format_line(self.keys.get(index)))
    }

    fn format_line(&self, key: Option<&Key>) -> String {
        // For a scan, `key` is the key prefix. Omit the field if the prefix is empty, which means a
        // scan of all keys.
        let key = key.map(|key| key.as_bytes()).unwrap_or_default();
        let is_truncated = self.is_request_truncated || key.len() > MAX_AUDITED_KEY_BYTES;
        let fields = format_fields(&[
            key_field("key", "key_hex", key),
            ("truncated", is_truncated.then_some(Value::Bool(true))),
        ]);
        format!("{}{fields}{}}}\n", self.head, self.tail)
    }
}

/// Returns the field for a key, which is called `hex_name` if the key is not UTF-8, and has no value
/// if the key is empty. The key is truncated to [`MAX_AUDITED_KEY_BYTES`].
fn key_field(
    name: &'static str,
    hex_name: &'static str,
    key: &[u8],
) -> (&'static str, Option<Value>) {
    let prefix = &key[..key.len().min(MAX_AUDITED_KEY_BYTES)];
    let text_bytes = match std::str::from_utf8(prefix) {
        Ok(_) => prefix.len(),
        // The truncation split a multi-byte character.
        Err(error) if error.error_len().is_none() && prefix.len() < key.len() => {
            error.valid_up_to()
        }
        Err(_) => return (hex_name, Some(hex(prefix).into())),
    };
    (name, (!key.is_empty()).then(|| String::from_utf8_lossy(&prefix[..text_bytes]).into()))
}

/// Returns the longest prefix of `text` that has at most `max_bytes` bytes.
fn text_prefix(text: &str, max_bytes: usize) -> &str {
    &text[..text.floor_char_boundary(max_bytes)]
}

/// Truncates a request message. Returns `None` if it already fits in [`MAX_REQUEST_BYTES`].
///
/// Individual strings are truncated first, so that a client cannot hide other fields by padding
/// one. If the message is still too large, the result is a string that holds a prefix of the JSON
/// text.
fn shorten_request(request: &Value) -> Option<Value> {
    if request.to_string().len() <= MAX_REQUEST_BYTES {
        return None;
    }
    let shortened = shorten_strings(request);
    let text = shortened.to_string();
    let fits = text.len() <= MAX_REQUEST_BYTES;
    Some(if fits { shortened } else { text_prefix(&text, MAX_REQUEST_BYTES).into() })
}

fn shorten_strings(value: &Value) -> Value {
    match value {
        Value::String(text) => text_prefix(text, MAX_TEXT_BYTES).into(),
        Value::Array(items) => items.iter().map(shorten_strings).collect(),
        Value::Object(fields) => fields
            .iter()
            .map(|(name, value)| (text_prefix(name, MAX_TEXT_BYTES), shorten_strings(value)))
            .collect(),
        other => other.clone(),
    }
}

/// Formats the start of a JSON object: the time, the node, and then `fields`.
fn format_line_start(wall_ms: u64, node: &str, fields: &[(&str, Option<Value>)]) -> String {
    let seconds = i64::try_from(wall_ms / 1000).unwrap_or(i64::MAX);
    let second = Timestamp { seconds, nanos: 0 }.to_string();
    let time = format!("{}.{:03}Z", second.trim_end_matches('Z'), wall_ms % 1000);
    let node = format_fields(&[("node", Some(node.into()))]);
    format!("{{\"time\":\"{time}\"{node}{}", format_fields(fields))
}

/// Formats `fields` as JSON object members, each preceded by a comma. Skips `None` values.
fn format_fields(fields: &[(&str, Option<Value>)]) -> String {
    let pairs =
        fields.iter().filter_map(|(name, value)| Some(format!(",\"{name}\":{}", value.as_ref()?)));
    escape_line(&pairs.collect::<String>())
}

/// A node's audit log, shared with the thread that writes it.
pub struct AuditLog {
    env: Arc<dyn Env>,
    node: String,
    queue: Mutex<AuditQueue>,
    lines_queued: Condvar,
    /// Limits the logged rejections by user name, and by whether the request was an admin call.
    /// Unauthenticated clients share the empty user name.
    rejections: Mutex<KeyedRateLimiter<(String, bool)>>,
    /// Resolves when the writer thread has exited.
    writer_exited: Option<Shared<oneshot::Receiver<()>>>,
}

/// The memory used by the queued events of one [`EventClass`].
#[derive(Clone, Copy, Default)]
struct QueueUsage {
    largest_event_bytes: usize,
    other_event_bytes: usize,
}

impl QueueUsage {
    fn with_event(self, bytes: usize) -> QueueUsage {
        QueueUsage {
            largest_event_bytes: self.largest_event_bytes.max(bytes),
            other_event_bytes: self.other_event_bytes + bytes.min(self.largest_event_bytes),
        }
    }

    fn exceeds_limit(self) -> bool {
        self.other_event_bytes > MAX_QUEUE_BYTES
    }
}

/// Audit events that are waiting for the writer thread, and the counters of queued and dropped
/// lines.
#[derive(Default)]
struct AuditQueue {
    events: Vec<QueuedEvent>,
    /// The memory used by `events`, indexed by [`EventClass`].
    usage: [QueueUsage; 3],
    /// The size of each user's events, indexed by [`EventClass`].
    bytes_by_user: BTreeMap<String, [usize; 3]>,
    /// Number of lines queued since startup.
    count: u64,
    /// Two counts of lines omitted from the log since startup. Index 0 counts lines dropped because
    /// the queue was full. Index 1 counts rejections suppressed by the rate limit.
    missing: [u64; 2],
    /// For each count in `missing`, how many of those omitted lines have already been reported by a
    /// `lines_lost` or `rejections_suppressed` event.
    reported: [u64; 2],
    /// The error of the last write to the audit log, or `None` if that write succeeded.
    failure: Option<String>,
    is_closed: bool,
}

impl AuditLog {
    /// Opens the log at `path` (or stderr, if `path` is `stderr`) and starts the writer thread.
    ///
    /// # Errors
    /// Fails if the file cannot be opened for writing.
    pub(crate) fn open(path: &Path, node: &str, env: &Arc<dyn Env>) -> io::Result<Arc<AuditLog>> {
        let target = AuditFile::open(path)?;
        let (exit_guard, writer_exited) = oneshot::channel::<()>();
        let log = Arc::new(AuditLog {
            env: Arc::clone(env),
            node: node.to_owned(),
            queue: Mutex::default(),
            lines_queued: Condvar::new(),
            rejections: Mutex::new(KeyedRateLimiter::new(
                MAX_REJECTIONS_PER_SECOND,
                REJECTION_BURST,
            )),
            writer_exited: Some(writer_exited.shared()),
        });
        let writer = Arc::clone(&log);
        std::thread::Builder::new().name("audit-log".to_owned()).spawn(move || {
            writer.run_writer(target);
            drop(exit_guard);
        })?;
        Ok(log)
    }

    /// Waits until the writer thread has exited, and panics if the log is still open.
    pub(crate) async fn propagate_panic(self: Arc<Self>) {
        let _exited = OptionFuture::from(self.writer_exited.clone()).await;
        assert!(self.queue.lock().is_closed, "the thread that writes the audit log has ended");
    }

    /// Closes the log, waiting up to [`CLOSE_TIMEOUT`] for queued lines to be written.
    pub(crate) async fn close(&self) {
        self.queue.lock().is_closed = true;
        self.lines_queued.notify_one();
        let writer_exited = OptionFuture::from(self.writer_exited.clone());
        tokio::select! { biased;
            _ = writer_exited => {}
            () = self.env.sleep_until(self.env.now() + CLOSE_TIMEOUT) => {
                tracing::warn!("timed out flushing the audit log on shutdown; the last events may be \
                     missing from it");
            }
        }
    }

    /// Checks that the queue has space for administrative events of `user`.
    ///
    /// # Errors
    /// [`RequestError::Overloaded`] if it has none.
    pub fn check_admin_capacity(&self, user: Option<&str>) -> Result<(), RequestError> {
        if self.is_full_for(EventClass::Admin, user) { Err(queue_full_error()) } else { Ok(()) }
    }

    /// Returns whether the requests of `user` whose events have this class must be rejected.
    fn is_full_for(&self, class: EventClass, user: Option<&str>) -> bool {
        let queue = self.queue.lock();
        let queued = queue.bytes_by_user.get(user.unwrap_or_default());
        queue.usage[class as usize].exceeds_limit()
            && queued.is_some_and(|bytes| bytes[class as usize] > USER_RESERVE_BYTES)
    }

    /// Returns the number of lines queued and the number of lines dropped since startup.
    pub(crate) fn queued_and_dropped_line_counts(&self) -> (u64, u64) {
        let queue = self.queue.lock();
        (queue.count, queue.missing[0])
    }

    pub(crate) fn activity_status(&self) -> Activity {
        let (lines, lost) = self.queued_and_dropped_line_counts();
        let failure = self.queue.lock().failure.clone();
        let state = if failure.is_some() { "failed" } else { "idle" };
        let suffix = failure.map(|failure| format!("; write failed: {failure}"));
        let detail = format!("{lines} lines, {lost} lost{}", suffix.unwrap_or_default());
        Activity::new("audit log", state, detail)
    }

    /// Counts a rejection, and returns whether it is within the rate limit and should be logged.
    fn should_log_rejection(&self, user: &str, is_admin_call: bool, now: Moment) -> bool {
        let key = (user.to_owned(), is_admin_call);
        let is_admitted = self.rejections.lock().for_key(key, now).try_acquire(now);
        self.queue.lock().missing[1] += u64::from(!is_admitted);
        is_admitted
    }

    /// Queues an event for the writer thread. A rejection that exceeds the capacity of its class is
    /// dropped, and its lines are counted as lost.
    fn push(&self, event: QueuedEvent, class: EventClass, user: &str) {
        let bytes = event.size_bytes();
        let line_count = event.line_count() as u64;
        let mut queue = self.queue.lock();
        let usage = queue.usage[class as usize].with_event(bytes);
        if class == EventClass::Rejection && usage.exceeds_limit() {
            queue.missing[0] += line_count;
        } else {
            queue.count += line_count;
            queue.usage[class as usize] = usage;
            queue.bytes_by_user.entry(user.to_owned()).or_default()[class as usize] += bytes;
            queue.events.push(event);
        }
        drop(queue);
        self.lines_queued.notify_one();
    }

    /// Runs the writer thread until the log is closed and the queue is empty.
    fn run_writer(&self, mut target: AuditFile) {
        let mut last_report_s = 0;
        loop {
            let events = self.take_events(&mut last_report_s);
            if events.is_empty() {
                return;
            }
            let mut lines = events.iter().flat_map(|event| event.lines()).peekable();
            let mut chunk = String::new();
            while let Some(line) = lines.next() {
                chunk.push_str(&line);
                if chunk.len() >= CHUNK_BYTES || lines.peek().is_none() {
                    if !self.write_with_retries(&mut target, chunk.as_bytes()) {
                        return;
                    }
                    chunk.clear();
                }
            }
        }
    }

    /// Writes `lines`, and retries after errors. Returns `false` if a write fails after the log was
    /// closed.
    fn write_with_retries(&self, target: &mut AuditFile, lines: &[u8]) -> bool {
        let mut offset = 0;
        // Retry from the same offset, so that no line is lost or duplicated.
        while let Err(error) = target.append(lines, &mut offset) {
            let mut queue = self.queue.lock();
            if queue.failure.replace(error.to_string()).is_none() {
                tracing::warn!(%error,
                    "failed to write the audit log, so events may be missing from it; check the \
                     --audit-log destination");
            }
            if queue.is_closed {
                return false;
            }
            drop(queue);
            // Wait before retrying. Sleep instead of waiting on the condvar, because a newly queued
            // event should not trigger an early retry.
            std::thread::park_timeout(POLL_INTERVAL);
        }
        self.queue.lock().failure = None;
        true
    }

    /// Waits for queued events and takes them. Returns no events once the log is closed and
    /// drained.
    ///
    /// If lines were dropped or suppressed, appends an event that reports how many. This happens at
    /// most once per second, and on close. `last_report_s` is the Unix time in seconds of the
    /// previous report.
    fn take_events(&self, last_report_s: &mut u64) -> Vec<QueuedEvent> {
        let mut queue = self.queue.lock();
        loop {
            let wall_ms = self.env.wall_ms();
            let AuditQueue { missing, reported, .. } = *queue;
            if missing != reported && (wall_ms / 1000 != *last_report_s || queue.is_closed) {
                *last_report_s = wall_ms / 1000;
                queue.reported = missing;
                for kind in (0..GAP_EVENTS.len()).filter(|kind| missing[*kind] > reported[*kind]) {
                    let count = missing[kind] - reported[kind];
                    let fields =
                        [("event", Some(GAP_EVENTS[kind].into())), ("count", Some(count.into()))];
                    let head = format_line_start(wall_ms, &self.node, &fields);
                    queue.events.push(QueuedEvent { head, ..QueuedEvent::default() });
                }
            }
            if queue.is_closed || !queue.events.is_empty() {
                queue.usage.fill(QueueUsage::default());
                queue.bytes_by_user.clear();
                return std::mem::take(&mut queue.events);
            }
            // Suppressed rejections do not signal the condvar, so wake up periodically to report
            // them.
            self.lines_queued.wait_for(&mut queue, POLL_INTERVAL);
        }
    }
}

/// The audit log's output file, or stderr.
struct AuditFile {
    path: PathBuf,
    file: File,
}

impl AuditFile {
    fn open(path: &Path) -> io::Result<AuditFile> {
        let file = match path == Path::new(STDERR) {
            true => File::from(io::stderr().as_fd().try_clone_to_owned()?),
            false => OpenOptions::new().create(true).append(true).mode(0o600).open(path)?,
        };
        Ok(AuditFile { path: path.to_owned(), file })
    }

    /// Returns whether the path now refers to a different file, or to none.
    fn was_moved_or_deleted(&self) -> io::Result<bool> {
        let file_id = |metadata: Metadata| (metadata.dev(), metadata.ino());
        let current = std::fs::metadata(&self.path).map(file_id).ok();
        Ok(self.path != Path::new(STDERR) && current != Some(file_id(self.file.metadata()?)))
    }

    /// Writes `lines` starting at `offset`, and advances `offset` past the bytes written.
    fn append(&mut self, lines: &[u8], offset: &mut usize) -> io::Result<()> {
        let line_end = |bytes: &[u8]| bytes.iter().rposition(|byte| *byte == b'\n');
        if self.was_moved_or_deleted()? {
            *self = AuditFile::open(&self.path)?;
            // The file was rotated, possibly after only part of a line was written to it. Move
            // `offset` back to the start of that line, so that the new file gets the whole line.
            *offset = line_end(&lines[..*offset]).map_or(0, |end| end + 1);
        }
        while *offset < lines.len() {
            // Write at most `MAX_WRITE_BYTES` at a time, so that a write to a pipe is atomic. End
            // each write at a line boundary where possible.
            let chunk = &lines[*offset..lines.len().min(*offset + MAX_WRITE_BYTES)];
            let complete_lines = line_end(chunk).map_or(chunk, |end| &chunk[..=end]);
            match self.file.write(complete_lines) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => *offset += written,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        // Pipes and terminals cannot be synced.
        if self.file.metadata()?.is_file() { self.file.sync_data() } else { Ok(()) }
    }
}
