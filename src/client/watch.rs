//! Watches on strong keyspaces. A watch resumes automatically after a node or connection fails.

use std::time::Duration;

use bytes::Bytes;
use coterie_proto::v1;
use coterie_proto::v1::watch_request::Selection;
use coterie_proto::v1::watch_response::Kind;

use crate::error::ClientError;
use crate::keyspace::{Keyspace, builders};
use crate::messages::MessageStream;
use crate::transport::calls;

impl Keyspace {
    /// Watches for changes. Strong keyspaces only.
    ///
    /// The watch covers all keys unless [`Watch::key`] or [`Watch::prefix`] narrows it. Awaiting
    /// the builder returns a [`WatchStream`].
    ///
    /// # Errors
    /// Fails with [`ClientError::WatchLost`] if the changes after the resume token are no longer
    /// retained, or with another [`ClientError`] if no node could start the watch in time. The code
    /// is `not_available` in a quorum keyspace.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut watch = keyspace.watch().prefix("orders/").await?;
    /// for event in watch.next().await?.events {
    ///     println!("{} is now {:?}", event.key, event.value);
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

/// An active watch, which delivers each change exactly once.
#[derive(Debug)]
pub struct WatchStream {
    watch: Watch,
    /// The open stream of watch responses. `None` before the first request and after the stream has
    /// failed.
    stream: Option<MessageStream<v1::WatchResponse>>,
}

/// A batch of changes and the position of the watch after them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChangeBatch {
    /// The changes in this batch. Empty if the node only reports that the watch's position has
    /// advanced. Changes to one key are in order. The changes of one transaction are adjacent and
    /// share a version.
    pub events: Vec<WatchEvent>,
    /// A token for [`Watch::resume_from`], to resume after this batch.
    pub token: String,
}

/// A change to one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WatchEvent {
    /// The key.
    pub key: String,
    /// The new value, or `None` if the key was deleted.
    pub value: Option<Bytes>,
    /// The version of the change.
    pub version: String,
}

impl Watch {
    /// Watches only `key`.
    pub fn key(mut self, key: impl Into<String>) -> Self {
        self.call.request.selection = Some(Selection::Key(key.into()));
        self
    }

    /// Watches only keys that start with `prefix`.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.call.request.selection = Some(Selection::Prefix(prefix.into()));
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
        let mut stream = WatchStream { watch: self, stream: None };
        // Wait for the node's first message, which confirms that the watch is established and
        // carries its starting position.
        stream.next().await?;
        Ok(stream)
    }
}

impl WatchStream {
    /// Returns a token for [`Watch::resume_from`], to resume after the changes returned so far.
    pub fn token(&self) -> &str {
        &self.watch.call.request.from
    }

    /// Waits for the next batch of changes. If the connection fails, the watch resumes on any known
    /// node.
    ///
    /// # Errors
    /// Returns [`ClientError::WatchLost`] if the changes after the current position are no longer
    /// retained. List the keys and start a new watch in that case.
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
                self.stream = Some(self.watch.call.clone().send_to_any_node().await?);
                continue;
            };
            match stream.next().await {
                Ok(response) => return self.handle_response(response),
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
        let v1::WatchResponse { kind, token } = response;
        let events = match kind {
            Some(Kind::Lost(v1::WatchLost { reason, .. })) => {
                self.stream = None;
                let message = format!(
                    "the watch cannot resume: {reason}; list the keys and start a new watch \
                     without a resume token"
                );
                return Err(ClientError::WatchLost { message });
            }
            Some(Kind::Changes(changes)) => {
                changes.events.into_iter().map(event_from_proto).collect()
            }
            Some(Kind::Created(_) | Kind::Progress(_)) | None => Vec::new(),
        };
        self.watch.call.request.from.clone_from(&token);
        Ok(ChangeBatch { events, token })
    }
}

fn event_from_proto(v1::WatchEvent { key, data, version }: v1::WatchEvent) -> WatchEvent {
    WatchEvent { key, value: data.map(Into::into), version }
}
