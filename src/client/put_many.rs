//! Writing many keys with one request.

use bytes::Bytes;
use coterie_proto::v1::Receipt;
use coterie_proto::{KeyFields, v1};

use crate::error::{ClientError, Outcome, StatusCode};
use crate::keyspace::{Keyspace, builders};
use crate::options::{Level, Ttl};
use crate::transport::calls;

impl Keyspace {
    /// Sets the values of up to 1000 keys with one request, and returns a result for each of them,
    /// in order. Unlike [`Keyspace::write_batch`], it is not atomic, and accepts any keys.
    ///
    /// # Errors
    /// Fails with a [`ClientError`] if the whole request is rejected or gets no response. The client
    /// does not retry a write whose outcome is unknown.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use coterie_client::PutItem;
    ///
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// let items = [PutItem::new("tea", "green"), PutItem::new("jam", "red")];
    /// for result in keyspace.put_many(items).await? {
    ///     println!("written at version {}", result?.version);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn put_many(&self, items: impl IntoIterator<Item = PutItem>) -> PutMany {
        let mut builder = PutMany::new(self);
        builder.call.request.items = items.into_iter().map(|item| item.0).collect();
        builder
    }
}

calls! { "coterie.v1.Kv":
    BatchPutRequest => v1::BatchPutResponse, BatchPut item_expiries;
}

builders! {
    /// A request to write several values, returned by [`Keyspace::put_many`].
    PutMany(BatchPutRequest level write_quorum sloppy) => Vec<Result<Receipt, ClientError>>;
}

impl PutMany {
    /// Sends the request. Awaiting the builder has the same effect.
    ///
    /// # Errors
    /// See [`Keyspace::put_many`].
    pub async fn send(self) -> Result<Vec<Result<Receipt, ClientError>>, ClientError> {
        let response = self.call.send_to_any_node().await?;
        Ok(response.results.into_iter().map(result_from_proto).collect())
    }
}

fn result_from_proto(result: v1::BatchPutResult) -> Result<Receipt, ClientError> {
    let Some(error) = result.error else { return Ok(result.receipt.unwrap_or_default()) };
    Err(ClientError::Rejected {
        // Only the whole request has a gRPC status.
        status: StatusCode::Unknown,
        outcome: Outcome::named(error.outcome().name()).unwrap_or(Outcome::Unknown),
        code: error.code,
        message: error.message,
    })
}

/// One write of [`Keyspace::put_many`].
#[derive(Clone, Debug)]
#[must_use = "an item does nothing until it is passed to `put_many`"]
pub struct PutItem(v1::BatchPutItem);

impl PutItem {
    /// Creates a write that sets `key` to `value`, with the keyspace's default TTL.
    pub fn new(key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> PutItem {
        let KeyFields { key, key_bytes } = KeyFields::new(key.as_ref());
        let data = Some(v1::batch_put_item::Data::ValueBytes(value.into()));
        PutItem(v1::BatchPutItem { key, key_bytes, data, ..Default::default() })
    }

    /// Sets the key's time to live, as a [`Duration`](std::time::Duration) or as [`Ttl::Never`].
    pub fn ttl(mut self, ttl: impl Into<Ttl>) -> PutItem {
        let ttl: Ttl = ttl.into();
        self.0.ttl_ms = ttl.milliseconds();
        self.0.no_ttl = ttl == Ttl::Never;
        self
    }

    /// Sets the key's expiry time in Unix milliseconds, instead of a TTL.
    pub fn expires_at_ms(mut self, expires_at_ms: impl Into<Option<u64>>) -> PutItem {
        self.0.expires_at_ms = expires_at_ms.into();
        self
    }
}
