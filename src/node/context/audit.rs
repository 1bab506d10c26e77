//! The audit log: who changed what and who was refused, one JSON object on each line.
//!
//! * No request waits for the disk. Lines gather in memory, and a thread of the log's own writes
//!   them at once. Those that find no room are lost, and a line says how many.
//! * Anybody can cause refusals without end. In each second a few of every user have lines, and a
//!   few of all strangers; a line says how many others there were. Operators' calls are counted by
//!   themselves, so that a burst of other requests does not hide them.
//! * A file that was moved away, as when logs are rotated, is made anew.
//!
//! Nothing here knows a secret: of a token, a [`Caller`](crate::protocol::access::Caller) has only
//! the hash, and values are left out.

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

use futures_util::future::OptionFuture;
use parking_lot::{Condvar, Mutex};
use prost_types::Timestamp;
use serde_json::Value;
use tokio::sync::oneshot;

use crate::node::context::env::Env;
use crate::node::context::status::Activity;
use crate::protocol::access::Denial;
use crate::protocol::kv::RequestError;
use crate::protocol::system::keyspace::DEFAULT_NAME;
use crate::protocol::system::refusal::NAME_BYTES_MAX;
use crate::types::{Key, hex};

/// Bytes of lines that may wait to be written.
const QUEUE_BYTES_MAX: usize = 8 << 20;

/// Refusals of one user, or of all strangers, that have lines in one second: so many of operators'
/// calls, and so many of all else.
const REFUSALS_PER_SECOND: u64 = 10;

/// Calls that anybody may make. Their refusals are not to hide those of operators' calls.
const OPEN_CALLS: [&str; 2] = ["Enrol", "LogIn"];

/// How often the thread looks for missing lines, and tries a disk again that takes nothing.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// How long the end of a node waits for the last lines.
const CLOSE_TIME_MAX: Duration = Duration::from_secs(1);

/// The path that stands for stderr.
const STDERR: &str = "stderr";

/// Bytes that a pipe takes without others' between them (`PIPE_BUF` of Linux): stderr has the logs,
/// too.
const PIECE_BYTES: usize = 4096;

/// The outcome of what was done.
pub(crate) const DONE: &str = "done";
/// The outcome of what has no code of an error.
pub(crate) const REFUSED: &str = "refused";
/// The outcome of a request whose client did not wait for the answer.
const UNKNOWN: &str = "unknown";
/// The outcomes of what its sender may not do.
const REFUSALS: [&str; 3] = [REFUSED, "unauthenticated", "permission_denied"];

/// Events that tell of missing lines: lost ones, and refusals that were left out.
const GAPS: [&str; 2] = ["lines_lost", "refusals_left_out"];

/// Something that somebody does. It becomes a line when it is dropped, so that also those are told
/// whose client goes away before the answer.
pub(crate) struct Deed {
    log: Arc<AuditLog>,
    /// The call's name, or a word for what happened.
    event: &'static str,
    address: Option<SocketAddr>,
    pub(crate) user: Option<String>,
    pub(crate) keyspace: Option<Arc<str>>,
    /// Each has a line of its own; a request that is denied tells only of the first.
    pub(crate) keys: Vec<Key>,
    /// How many there are in a request that is denied.
    pub(crate) key_count: usize,
    /// The call's message.
    pub(crate) request: Option<Value>,
    /// `None` for what is told only if it is denied.
    pub(crate) outcome: Option<&'static str>,
}

impl Deed {
    pub(crate) fn new(
        log: &Arc<AuditLog>,
        event: &'static str,
        address: Option<SocketAddr>,
    ) -> Deed {
        let log = Arc::clone(log);
        let outcome = Some(UNKNOWN);
        let user = None;
        let keyspace = None;
        let keys = Vec::new();
        let request = None;
        Deed { log, event, address, user, keyspace, keys, key_count: 0, request, outcome }
    }

    pub(crate) fn end(&mut self, error: Option<&RequestError>) {
        let code = error.map_or(DONE, RequestError::code);
        if let Some(RequestError::Denied(denial)) = error {
            self.outcome = Some(code);
            self.key_count = self.key_count.max(self.keys.len());
            self.keys.truncate(1);
            if let Denial::Forbidden { user, .. } | Denial::Blocked { user } = denial {
                self.user = Some(user.clone());
            }
        }
        self.outcome = self.outcome.and(Some(code));
    }

    fn line(&self, wall_ms: u64, key: Option<&Key>) -> String {
        // No keyspace has a longer name: strangers must not fill the disk by one.
        let keyspace = self.keyspace.as_deref().filter(|name| name.len() <= NAME_BYTES_MAX);
        let keyspace = keyspace.or((!self.keys.is_empty()).then_some(DEFAULT_NAME));
        // A listing of all keys is one of an empty prefix.
        let key = key.filter(|key| !key.0.is_empty());
        let key = key.map(|key| match std::str::from_utf8(&key.0) {
            Ok(text) => ("key", text.to_owned()),
            Err(_) => ("key_hex", hex(&key.0)),
        });
        let (key_field, key) = key.unzip();
        let fields = [
            ("event", Some(self.event.into())),
            ("user", self.user.as_deref().map(Value::from)),
            ("address", self.address.map(|address| address.to_string().into())),
            ("keyspace", keyspace.map(Value::from)),
            (key_field.unwrap_or_default(), key.map(Value::from)),
            ("keys", (self.key_count > 1).then(|| self.key_count.into())),
            ("request", self.request.clone()),
            ("outcome", self.outcome.map(Value::from)),
        ];
        line(wall_ms, &self.log.node, &fields)
    }
}

impl Drop for Deed {
    fn drop(&mut self) {
        let Some(outcome) = self.outcome else { return };
        let wall_ms = self.log.env.wall_ms();
        if REFUSALS.contains(&outcome) {
            let user = self.user.as_deref().unwrap_or_default();
            // Other events have no capitals.
            let is_call = self.event.starts_with(char::is_uppercase);
            let is_call = is_call && !OPEN_CALLS.contains(&self.event);
            if !self.log.queue.lock().admits_refusal((user, is_call), wall_ms / 1000) {
                return;
            }
        }
        match self.keys.as_slice() {
            [] => self.log.push(&self.line(wall_ms, None)),
            keys => keys.iter().for_each(|key| self.log.push(&self.line(wall_ms, Some(key)))),
        }
    }
}

/// A JSON object of those fields that have a value, in this order, after the time and the node.
fn line(wall_ms: u64, node: &str, fields: &[(&str, Option<Value>)]) -> String {
    let seconds = i64::try_from(wall_ms / 1000).unwrap_or(i64::MAX);
    let second = Timestamp { seconds, nanos: 0 }.to_string();
    let time = format!("{}.{:03}Z", second.trim_end_matches('Z'), wall_ms % 1000);
    let first = [("time", Some(time.into())), ("node", Some(node.into()))];
    let all = first.iter().chain(fields);
    let told = all.filter_map(|(name, value)| Some(format!("\"{name}\":{}", value.as_ref()?)));
    escaped(&format!("{{{}}}", told.collect::<Vec<_>>().join(","))) + "\n"
}

/// The text without control characters, in a form that is good within strings of JSON, too.
pub(crate) fn escaped(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len() + 1);
    for character in text.chars() {
        match character {
            '\n' => escaped.push_str("\\n"),
            other if other.is_control() => escaped += &format!("\\u{:04x}", u32::from(other)),
            other => escaped.push(other),
        }
    }
    escaped
}

/// The audit log of a node, and the thread that writes it.
pub(crate) struct AuditLog {
    env: Arc<dyn Env>,
    node: String,
    queue: Mutex<Queue>,
    news: Condvar,
    /// Resolves when the thread has ended.
    ended: Mutex<Option<oneshot::Receiver<()>>>,
}

#[derive(Default)]
struct Queue {
    lines: Vec<u8>,
    /// Lines since the start.
    count: u64,
    /// Missing lines since the start, by kind as in [`GAPS`], and how many of them lines tell of.
    missing: [u64; 2],
    told: [u64; 2],
    /// The second in which anybody was last refused, and how often each user was in it, by whether
    /// it was an operator's call. All strangers are one, without a name.
    refusals: (u64, BTreeMap<(String, bool), u64>),
    failure: Option<String>,
    is_closed: bool,
}

impl Queue {
    /// Counts a refusal; whether it may have a line.
    fn admits_refusal(&mut self, (user, is_call): (&str, bool), second: u64) -> bool {
        if self.refusals.0 != second {
            self.refusals = (second, BTreeMap::new());
        }
        let count = self.refusals.1.entry((user.to_owned(), is_call)).or_default();
        *count += 1;
        let is_admitted = *count <= REFUSALS_PER_SECOND;
        self.missing[1] += u64::from(!is_admitted);
        is_admitted
    }
}

impl AuditLog {
    /// Opens the file, or stderr by that name, and starts the thread.
    ///
    /// # Errors
    /// When the file cannot be opened to be written.
    pub(crate) fn open(path: &Path, node: &str, env: &Arc<dyn Env>) -> io::Result<Arc<AuditLog>> {
        let target = Target::open(path)?;
        let (ends, ended) = oneshot::channel::<()>();
        let log = Arc::new(AuditLog {
            env: Arc::clone(env),
            node: node.to_owned(),
            queue: Mutex::default(),
            news: Condvar::new(),
            ended: Mutex::new(Some(ended)),
        });
        let written = Arc::clone(&log);
        std::thread::Builder::new().name("audit-log".to_owned()).spawn(move || {
            written.write(target);
            drop(ends);
        })?;
        Ok(log)
    }

    /// Ends the log once its lines are written, or cannot be.
    pub(crate) async fn close(&self) {
        self.queue.lock().is_closed = true;
        self.news.notify_one();
        let ended = OptionFuture::from(self.ended.lock().take());
        tokio::select! { biased;
            _ = ended => {}
            () = self.env.sleep_until(self.env.now() + CLOSE_TIME_MAX) => {
                tracing::warn!("the last lines of the audit log could not be written in time");
            }
        }
    }

    /// Lines since the start, and how many others were lost.
    pub(crate) fn counts(&self) -> (u64, u64) {
        let queue = self.queue.lock();
        (queue.count, queue.missing[0])
    }

    pub(crate) fn activity(&self) -> Activity {
        let (lines, lost) = self.counts();
        let failure = self.queue.lock().failure.clone();
        let state = if failure.is_some() { "failed" } else { "idle" };
        let why = failure.map(|failure| format!("; it cannot be written: {failure}"));
        let detail = format!("{lines} lines, {lost} others lost{}", why.unwrap_or_default());
        Activity { name: "audit log", state, detail }
    }

    fn push(&self, line: &str) {
        let mut queue = self.queue.lock();
        if queue.lines.len() + line.len() > QUEUE_BYTES_MAX {
            queue.missing[0] += 1;
        } else {
            queue.count += 1;
            queue.lines.extend_from_slice(line.as_bytes());
        }
        drop(queue);
        self.news.notify_one();
    }

    fn write(&self, mut target: Target) {
        let mut noted = 0;
        loop {
            let lines = self.next(&mut noted);
            let mut at = 0;
            if lines.is_empty() {
                return;
            }
            while let Err(error) = target.append(&lines, &mut at) {
                let mut queue = self.queue.lock();
                if queue.failure.replace(error.to_string()).is_none() {
                    tracing::warn!(%error, "the audit log cannot be written");
                }
                if queue.is_closed {
                    return;
                }
                drop(queue);
                // Nobody wakes it: a new line is no reason to try again.
                std::thread::park_timeout(LOOK_INTERVAL);
            }
            self.queue.lock().failure = None;
        }
    }

    /// Waits for lines; there are none once the log is closed. Missing ones are told of once a
    /// second at most, and at the end.
    fn next(&self, noted: &mut u64) -> Vec<u8> {
        let mut queue = self.queue.lock();
        loop {
            let wall_ms = self.env.wall_ms();
            let Queue { missing, told, .. } = *queue;
            if missing != told && (wall_ms / 1000 != *noted || queue.is_closed) {
                (*noted, queue.told) = (wall_ms / 1000, missing);
                for kind in (0..GAPS.len()).filter(|kind| missing[*kind] > told[*kind]) {
                    let count = missing[kind] - told[kind];
                    let fields =
                        [("event", Some(GAPS[kind].into())), ("count", Some(count.into()))];
                    let gap = line(wall_ms, &self.node, &fields);
                    queue.lines.extend_from_slice(gap.as_bytes());
                }
            }
            if queue.is_closed || !queue.lines.is_empty() {
                return std::mem::take(&mut queue.lines);
            }
            // Nobody tells of missing lines.
            self.news.wait_for(&mut queue, LOOK_INTERVAL);
        }
    }
}

/// The file that the lines are written to.
struct Target {
    path: PathBuf,
    file: File,
}

impl Target {
    fn open(path: &Path) -> io::Result<Target> {
        let file = match path == Path::new(STDERR) {
            true => File::from(io::stderr().as_fd().try_clone_to_owned()?),
            false => OpenOptions::new().create(true).append(true).mode(0o600).open(path)?,
        };
        Ok(Target { path: path.to_owned(), file })
    }

    /// Whether another file, or none, is there by now.
    fn is_moved(&self) -> io::Result<bool> {
        let identity = |it: Metadata| (it.dev(), it.ino());
        let there = std::fs::metadata(&self.path).map(identity).ok();
        Ok(self.path != Path::new(STDERR) && there != Some(identity(self.file.metadata()?)))
    }

    /// Appends lines from `at` on, which stands behind what is written.
    fn append(&mut self, lines: &[u8], at: &mut usize) -> io::Result<()> {
        let line_end = |bytes: &[u8]| bytes.iter().rposition(|byte| *byte == b'\n');
        if self.is_moved()? {
            *self = Target::open(&self.path)?;
            // The old file may end within a line.
            *at = line_end(&lines[..*at]).map_or(0, |end| end + 1);
        }
        while *at < lines.len() {
            let piece = &lines[*at..lines.len().min(*at + PIECE_BYTES)];
            let whole = line_end(piece).map_or(piece, |end| &piece[..=end]);
            match self.file.write(whole) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => *at += written,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
