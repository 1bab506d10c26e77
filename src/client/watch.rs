//! Watches, which stream changes. A watch resumes automatically after a node or connection fails.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coterie_primitives::error_code::{NOT_AVAILABLE, TOO_LARGE};
use coterie_proto::v1::watch_request::Selection;
use coterie_proto::v1::watch_response::Kind;
use coterie_proto::{text_or_bytes, v1};

use crate::Outcome;
use crate::error::{ClientError, StatusCode};
use crate::keyspace::{Keyspace, builders};
use crate::messages::MessageStream;
use crate::read::require_one_value;
use crate::record::{Field, fields_from_proto};
use crate::transport::calls;

impl Keyspace {
    /// Watches for changes in a strong keyspace, or in a quorum keyspace that has a change feed.
    ///
    /// The watch covers all keys unless [`Watch::key`] or [`Watch::prefix`] narrows it. Awaiting
    /// the builder returns a [`WatchStream`].
    ///
    /// # Errors
    /// Fails with [`ClientError::WatchLost`] if the changes after the resume token are no longer
    /// retained, or with another [`ClientError`] if no node could start the watch in time.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut watch = keyspace.watch().prefix("orders/").await?;
    /// for event in watch.next().await?.events {
    ///     println!("{} is now {:?}", event.key, event.value()?);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn watch(&self) -> Watch {
        Watch::new(self)
    }
}

calls! { "coterie.v1.Kv": WatchRequest => MessageStream<v1::WatchResponse>, Watch reads streams; }

builders! {
    /// A request to start a watch, returned by [`Keyspace::watch`].
    Watch(WatchRequest) => WatchStream;
}

/// Delay before reopening a watch stream that has failed.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// An active watch.
///
/// In a strong keyspace, it delivers each change exactly once. In a quorum keyspace, it delivers the
/// latest state of each changed key at least once. Those events can repeat or arrive out of order,
/// so keep the highest [`WatchEvent::version`] of each key.
#[derive(Debug)]
pub struct WatchStream {
    watch: Watch,
    /// The open stream of watch responses. `None` before the first request and after the stream has
    /// failed.
    stream: Option<MessageStream<v1::WatchResponse>>,
    /// Whether the caller has received any events.
    has_delivered: bool,
    /// Whether a node has confirmed the watch, so that any further stream is a reconnection.
    is_established: bool,
}

/// A batch of changes and the position of the watch after them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChangeBatch {
    /// The changes in this batch. Empty if the node only reports that the watch's position has
    /// advanced. In a strong keyspace, changes to one key are in order, and the changes of one
    /// transaction are adjacent and share a version.
    pub events: Vec<WatchEvent>,
    /// A token for [`Watch::resume_from`], to resume after this batch. In a quorum keyspace, it is
    /// empty until the [snapshot](Watch::snapshot) is complete.
    pub token: String,
    /// Whether this batch completes the [snapshot](Watch::snapshot): the events so far add up to
    /// the complete, current data.
    pub completes_snapshot: bool,
    /// Whether the events so far include only a part of a transaction's changes in one shard,
    /// because those changes exceed 1 MiB. To apply them atomically, collect events until this is
    /// false.
    pub is_partial: bool,
    /// A version below which deleted keys can be forgotten. Set only in the progress reports of a
    /// quorum keyspace.
    pub mark: Option<String>,
    /// The number of partitions for which the watch is waiting for an unreachable replica. Set only
    /// together with `mark`.
    pub stalled_partitions: u32,
}

/// A change to one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WatchEvent {
    /// The key as text. Bytes that are not valid UTF-8 are replaced with U+FFFD.
    pub key: String,
    /// The exact bytes of the key.
    pub key_bytes: Bytes,
    /// The most recently written sibling, for display. It is empty for a record or a collection,
    /// and `None` if the key was deleted or has expired. Use [`WatchEvent::value`] to get the value
    /// of the key.
    pub value: Option<Bytes>,
    /// The type and the new length, if the key holds a collection.
    pub collection: Option<v1::Collection>,
    /// The named fields, if the key holds a record.
    pub fields: BTreeMap<String, Field>,
    /// All values, if the key has several siblings. Otherwise empty.
    pub siblings: Vec<Bytes>,
    /// The elements, if the key holds a set in a record keyspace. `value()` has them as a JSON array.
    pub elements: Vec<String>,
    /// The version of the change. The versions of one key are ordered as strings.
    pub version: String,
    /// When the change was made, in Unix milliseconds of the cluster's time.
    pub time_ms: u64,
    /// The causal context for a write that replaces this state, in a siblings or record keyspace.
    pub context: Option<String>,
    /// When the key expires, in Unix milliseconds. Set only in quorum keyspaces, where the expiry
    /// itself causes no event.
    pub expires_at_ms: Option<u64>,
    /// Whether the key was removed because its TTL expired.
    pub is_expired: bool,
    /// Whether the event is part of the initial [snapshot](Watch::snapshot).
    pub is_snapshot: bool,
}

impl WatchEvent {
    /// Returns the new value of the key, or `None` if the key was deleted or has expired.
    ///
    /// # Errors
    /// Fails like [`Value::bytes`](crate::Value::bytes) if the key has several siblings, or holds a
    /// record or a collection.
    pub fn value(&self) -> Result<Option<&Bytes>, ClientError> {
        require_one_value(self.siblings.len(), !self.fields.is_empty(), self.collection.as_ref())?;
        Ok(self.value.as_ref())
    }
}

impl Watch {
    /// Watches only `key`.
    pub fn key(mut self, key: impl AsRef<[u8]>) -> Self {
        let key = text_or_bytes(Bytes::copy_from_slice(key.as_ref()));
        self.call.request.selection = Some(key.map_or_else(Selection::KeyBytes, Selection::Key));
        self
    }

    /// Watches only keys that start with `prefix`.
    pub fn prefix(mut self, prefix: impl AsRef<[u8]>) -> Self {
        let prefix = text_or_bytes(Bytes::copy_from_slice(prefix.as_ref()));
        self.call.request.selection =
            Some(prefix.map_or_else(Selection::PrefixBytes, Selection::Prefix));
        self
    }

    /// Delivers the current values of the keys first, and then their changes without a gap. Has no
    /// effect together with a resume token, which records how much of the snapshot is left. In a
    /// quorum keyspace, a snapshot can include deletes, and the watch is lost if it is interrupted.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace, saved: Option<String>) -> Result<(), Box<dyn std::error::Error>> {
    /// // Starts with the existing orders on the first run, and resumes on later runs.
    /// let mut watch = keyspace.watch().prefix("order:").snapshot().resume_from(saved).await?;
    /// let batch = watch.next().await?;
    /// println!("{} events; save {}", batch.events.len(), batch.token);
    /// # Ok(())
    /// # }
    /// ```
    pub fn snapshot(mut self) -> Self {
        self.call.request.snapshot = true;
        self
    }

    /// Starts this long before the cluster's current time. The keyspace must have a change feed. If
    /// that does not reach back so far, [`WatchStream::next`] fails with [`ClientError::WatchLost`].
    ///
    /// Has no effect together with a resume token, and cannot be combined with a snapshot.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut watch = keyspace.watch().since(Duration::from_mins(20)).await?;
    /// for event in watch.next().await?.events {
    ///     println!("{} changed at {}", event.key, event.time_ms);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn since(mut self, since: impl Into<Option<Duration>>) -> Self {
        let since_ms = since.into().unwrap_or_default().as_nanos().div_ceil(1_000_000);
        self.call.request.since_ms = u64::try_from(since_ms).unwrap_or(u64::MAX);
        self
    }

    /// Makes the watch start at the position recorded in `token`, instead of at the current time.
    /// The token must come from an earlier watch on the same keys.
    pub fn resume_from(mut self, token: impl Into<Option<String>>) -> Self {
        self.call.request.from = token.into().unwrap_or_default();
        self
    }

    /// Starts the watch. The watch reports every write to the selected keys that begins after this
    /// method has returned.
    ///
    /// # Errors
    /// See [`Keyspace::watch`].
    pub async fn send(self) -> Result<WatchStream, ClientError> {
        let mut stream =
            WatchStream { watch: self, stream: None, has_delivered: false, is_established: false };
        // Wait for the node's first message, which confirms that the watch is established and
        // carries its starting position.
        stream.next().await?;
        stream.is_established = true;
        Ok(stream)
    }
}

impl WatchStream {
    /// Returns a token for [`Watch::resume_from`], to resume after the changes returned so far.
    pub fn token(&self) -> &str {
        &self.watch.call.request.from
    }

    /// Waits for the next batch of changes. If the connection fails or the node is cut off from its
    /// peers, the watch resumes on any known node.
    ///
    /// # Errors
    /// Returns [`ClientError::WatchLost`] if the changes after the current position are no longer
    /// retained, or if the snapshot of a quorum keyspace was interrupted. Discard what the watch has
    /// delivered, and start a new one with [`Watch::snapshot`].
    ///
    /// The code `too_large` means that a change exceeds the node's `--max-pending-bytes`.
    ///
    /// Other errors mean that no node could serve the watch in time. After such an error, call this
    /// method again to retry.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut watch = keyspace.watch().key("config").await?;
    /// let batch = watch.next().await?;
    /// drop(watch);
    ///
    /// // The new watch starts after `batch`, so no change is missed.
    /// let watch = keyspace.watch().key("config").resume_from(batch.token).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn next(&mut self) -> Result<ChangeBatch, ClientError> {
        loop {
            let Some(stream) = &mut self.stream else {
                // Another snapshot would not report the keys that have disappeared since this one.
                if self.has_delivered && self.token().is_empty() {
                    return Err(watch_lost("its snapshot was interrupted"));
                }
                self.stream = Some(self.watch.call.clone().send_to_any_node().await?);
                continue;
            };
            match stream.next().await {
                // The node only keeps the stream open, so the caller must not take this for progress.
                Ok(v1::WatchResponse { kind: Some(Kind::Changes(changes)), .. })
                    if changes.events.is_empty() => {}
                // Neither is a reconnection progress.
                Ok(response @ v1::WatchResponse { kind: Some(Kind::Created(_)), .. })
                    if self.is_established =>
                {
                    self.handle_response(response)?;
                }
                Ok(response) => return self.handle_response(response),
                // Reconnecting would only run into the same change again.
                Err(error) if error.error_code == TOO_LARGE => {
                    self.stream = None;
                    return Err(ClientError::Rejected {
                        status: StatusCode::OutOfRange,
                        code: error.error_code,
                        message: error.message,
                        outcome: Outcome::NotAttempted,
                    });
                }
                // Ignore the stream's error and reconnect after a delay. If the problem persists,
                // the request that reopens the stream fails, and that error is returned to the
                // caller.
                Err(_) => {
                    self.stream = None;
                    tokio::time::sleep(RECONNECT_DELAY).await;
                }
            }
        }
    }

    /// Converts a message from the watch stream to a batch of changes, and records its resume
    /// token.
    fn handle_response(&mut self, response: v1::WatchResponse) -> Result<ChangeBatch, ClientError> {
        let v1::WatchResponse { kind, token, partial: is_partial } = response;
        let completes_snapshot = matches!(kind, Some(Kind::SnapshotComplete(_)));
        let (mark, stalled_partitions) = match &kind {
            Some(Kind::Progress(progress)) if !progress.mark.is_empty() => {
                (Some(progress.mark.clone()), progress.stalled_partitions)
            }
            _ => (None, 0),
        };
        let events = match kind {
            Some(Kind::Lost(v1::WatchLost { reason, .. })) => {
                self.stream = None;
                return Err(watch_lost(&reason));
            }
            Some(Kind::Created(v1::WatchCreated { start_time_ms: 0 }))
                if self.watch.call.request.since_ms > 0 && self.token().is_empty() =>
            {
                self.stream = None;
                return Err(ClientError::Rejected {
                    status: StatusCode::Unimplemented,
                    code: NOT_AVAILABLE.to_owned(),
                    message: "the node cannot start a watch in the past; upgrade it".to_owned(),
                    outcome: Outcome::NotAttempted,
                });
            }
            Some(Kind::Changes(changes)) => {
                changes.events.into_iter().map(event_from_proto).collect()
            }
            Some(Kind::Created(_) | Kind::Progress(_) | Kind::SnapshotComplete(_)) | None => {
                Vec::new()
            }
        };
        self.has_delivered |= !events.is_empty();
        self.watch.call.request.from.clone_from(&token);
        Ok(ChangeBatch { events, token, completes_snapshot, is_partial, mark, stalled_partitions })
    }
}

fn watch_lost(reason: &str) -> ClientError {
    let message = format!(
        "the watch cannot resume: {reason}; discard its events, and start a new watch with a \
         snapshot and without a resume token"
    );
    ClientError::WatchLost { message }
}

fn event_from_proto(event: v1::WatchEvent) -> WatchEvent {
    let v1::WatchEvent { key, key_bytes, data, version, expired, snapshot, collection, .. } = event;
    let key_bytes = if key_bytes.is_empty() { Bytes::from(key) } else { key_bytes };
    let has_parts = collection.is_some() || !event.fields.is_empty();
    let sibling_value = |sibling: v1::Sibling| sibling.data.map(Bytes::from).unwrap_or_default();
    WatchEvent {
        key: String::from_utf8_lossy(&key_bytes).into_owned(),
        key_bytes,
        value: data.map(Into::into).or_else(|| has_parts.then(Bytes::new)),
        collection,
        fields: fields_from_proto(event.fields),
        siblings: event.values.into_iter().map(sibling_value).collect(),
        elements: event.elements,
        version,
        time_ms: event.time_ms,
        context: [event.values_context, event.context].into_iter().find(|it| !it.is_empty()),
        expires_at_ms: Some(event.expires_at_ms).filter(|time| *time != 0),
        is_expired: expired,
        is_snapshot: snapshot,
    }
}
