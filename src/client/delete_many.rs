//! Deleting a list of keys.

use std::time::Duration;

use coterie_proto::v1::Receipt;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesOrdered, StreamExt};

use crate::error::{ClientError, Outcome};
use crate::keyspace::Keyspace;
use crate::options::Level;
use crate::write::Delete;

/// Maximum number of deletes in flight. It hides the latency without taking a node's whole capacity.
const MAX_CONCURRENT_DELETES: usize = 64;

impl Keyspace {
    /// Deletes any number of keys concurrently, and returns their receipts in the same order.
    ///
    /// Each key is deleted and retried as by [`Keyspace::delete`]. Unlike in
    /// [`Keyspace::write_batch`], the keys need no hash tag, and the call is not atomic.
    ///
    /// # Errors
    /// Fails with the error of the first key that fails, and then starts no further deletes. The
    /// outcome is unknown if other keys may have been deleted. Repeat the call to finish.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// keyspace.delete_many(["session:7", "session:12"]).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn delete_many(&self, keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> DeleteMany {
        let mut request = DeleteMany { deletes: Vec::new(), has_empty_key: false };
        for key in keys {
            request.has_empty_key |= key.as_ref().is_empty();
            request.deletes.push(self.delete(key));
        }
        request
    }
}

/// A request to delete several keys, returned by [`Keyspace::delete_many`].
#[derive(Clone, Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct DeleteMany {
    deletes: Vec<Delete>,
    has_empty_key: bool,
}

impl DeleteMany {
    /// See [`Delete::level`].
    pub fn level(self, level: impl Into<Option<Level>>) -> Self {
        let level: Option<Level> = level.into();
        self.map(|delete| delete.level(level))
    }

    /// See [`Delete::write_quorum`].
    pub fn write_quorum(self, write_quorum: impl Into<Option<u32>>) -> Self {
        let write_quorum: Option<u32> = write_quorum.into();
        self.map(|delete| delete.write_quorum(write_quorum))
    }

    /// See [`Delete::sloppy`].
    pub fn sloppy(self, sloppy: impl Into<Option<bool>>) -> Self {
        let sloppy: Option<bool> = sloppy.into();
        self.map(|delete| delete.sloppy(sloppy))
    }

    /// See [`Delete::idempotent`].
    pub fn idempotent(self, idempotent: bool) -> Self {
        self.map(|delete| delete.idempotent(idempotent))
    }

    /// Sets the timeout of each key's delete, including all retries and backoff.
    pub fn timeout(self, timeout: Duration) -> Self {
        self.map(|delete| delete.timeout(timeout))
    }

    /// Deletes the keys. Awaiting the builder has the same effect.
    ///
    /// # Errors
    /// See [`Keyspace::delete_many`].
    pub async fn send(self) -> Result<Vec<Receipt>, ClientError> {
        // This error always means that nothing was sent, so it must precede all deletes.
        if self.has_empty_key {
            return Err(ClientError::invalid_argument("key", "must not be empty"));
        }
        let mut waiting = self.deletes.into_iter();
        let mut in_flight = FuturesOrdered::new();
        let mut receipts = Vec::new();
        let mut errors: Vec<ClientError> = Vec::new();
        loop {
            while errors.is_empty()
                && in_flight.len() < MAX_CONCURRENT_DELETES
                && let Some(delete) = waiting.next()
            {
                in_flight.push_back(delete.into_future());
            }
            match in_flight.next().await {
                Some(Ok(receipt)) => receipts.push(receipt),
                Some(Err(error)) => errors.push(error),
                None => break,
            }
        }
        let is_unknown = errors.iter().any(|error| error.outcome() == Outcome::Unknown);
        match errors.into_iter().next() {
            None => Ok(receipts),
            Some(error) if !receipts.is_empty() => {
                Err(error.after_partial_effect(&format!("{} keys were deleted", receipts.len())))
            }
            Some(error) if is_unknown => Err(error.with_outcome(Outcome::Unknown)),
            Some(error) => Err(error),
        }
    }

    fn map(self, configure: impl Fn(Delete) -> Delete) -> Self {
        DeleteMany { deletes: self.deletes.into_iter().map(configure).collect(), ..self }
    }
}

impl IntoFuture for DeleteMany {
    type Output = Result<Vec<Receipt>, ClientError>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}
