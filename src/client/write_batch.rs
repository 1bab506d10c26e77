//! Atomic writes to several keys with the same hash tag.

use bytes::Bytes;
use coterie_proto::v1::Receipt;
use coterie_proto::v1::batch_write::Action;
use coterie_proto::v1::field_operation::Action as FieldAction;
use coterie_proto::{KeyFields, v1};

use crate::error::ClientError;
use crate::keyspace::{Keyspace, builders};
use crate::options::{Level, Ttl};
use crate::transport::calls;

impl Keyspace {
    /// Applies up to 1,000 writes atomically: either all take effect or none does.
    ///
    /// All keys must have the same hash tag, and a key may appear only once. In a quorum keyspace,
    /// the batch is not isolated, so a reader can see a part of it until all replicas have it. In a
    /// strong keyspace, it is a transaction.
    ///
    /// # Errors
    /// Fails with a [`ClientError`] if any write is rejected, or if the batch cannot be confirmed in
    /// time. [`ClientError::outcome`] reports whether it may have taken effect.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use coterie_client::BatchWrite;
    ///
    /// # use coterie_client::Keyspace;
    /// # async fn example(orders: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// let writes = [BatchWrite::put("{ada}/order/7", "placed"), BatchWrite::delete("{ada}/cart")];
    /// orders.write_batch(writes).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn write_batch(&self, writes: impl IntoIterator<Item = BatchWrite>) -> WriteBatch {
        let mut batch = WriteBatch::new(self);
        batch.call.request.writes = writes.into_iter().map(|write| write.0).collect();
        batch
    }
}

calls! { "coterie.v1.Kv":
    WriteBatchRequest => v1::WriteBatchResponse, WriteBatch writes session;
}

builders! {
    /// A request to write several keys atomically, returned by [`Keyspace::write_batch`].
    ///
    /// In a quorum keyspace, the client retries a batch only if the failed attempt was certainly not
    /// applied, because a retry is a new batch.
    WriteBatch(WriteBatchRequest level write_quorum sloppy) => Receipt;
}

impl WriteBatch {
    /// Sends the batch. Awaiting the builder has the same effect.
    ///
    /// # Errors
    /// See [`Keyspace::write_batch`].
    pub async fn send(self) -> Result<Receipt, ClientError> {
        if self.call.request.writes.is_empty() {
            let problem = "an atomic batch must have at least one write";
            return Err(ClientError::invalid_argument("writes", problem));
        }
        Ok(self.call.send().await?.receipt.unwrap_or_default())
    }
}

/// One write of an atomic batch. See [`Keyspace::write_batch`].
#[derive(Clone, Debug)]
#[must_use = "a write does nothing until it is sent in a batch"]
pub struct BatchWrite(v1::BatchWrite);

impl BatchWrite {
    /// Sets the value of a key.
    pub fn put(key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Self {
        Self::new(key.as_ref(), Action::PutBytes(value.into()))
    }

    /// Deletes a key.
    pub fn delete(key: impl AsRef<[u8]>) -> Self {
        Self::new(key.as_ref(), Action::Delete(true))
    }

    /// Adds `by` to an integer value. Requires a record keyspace or a strong keyspace.
    pub fn increment(key: impl AsRef<[u8]>, by: i64) -> Self {
        Self::new(key.as_ref(), Action::Increment(by))
    }

    /// Adds and removes set elements. Requires a record keyspace or a strong keyspace.
    pub fn update_set(key: impl AsRef<[u8]>, add: Vec<String>, remove: Vec<String>) -> Self {
        Self::new(key.as_ref(), Action::ChangeSet(v1::SetChange { add, remove }))
    }

    /// Changes the fields of a record, in order. Record keyspaces only.
    pub fn update(key: impl AsRef<[u8]>, changes: impl IntoIterator<Item = FieldChange>) -> Self {
        let operations = changes.into_iter().map(|change| change.0).collect();
        Self::new(key.as_ref(), Action::Update(v1::FieldOperations { operations }))
    }

    /// Sets the key's time to live, like [`Put::ttl`](crate::Put::ttl). A delete cannot have one.
    pub fn ttl(mut self, ttl: impl Into<Ttl>) -> Self {
        let ttl: Ttl = ttl.into();
        self.0.ttl_ms = ttl.milliseconds();
        self.0.no_ttl = ttl == Ttl::Never;
        self
    }

    /// Sets the causal context of the write, like [`Put::context`](crate::Put::context).
    pub fn context(mut self, context: impl Into<String>) -> Self {
        self.0.context = context.into();
        self
    }

    fn new(key: &[u8], action: Action) -> Self {
        let KeyFields { key, key_bytes } = KeyFields::new(key);
        Self(v1::BatchWrite { key, key_bytes, action: Some(action), ..Default::default() })
    }
}

/// A change to one field in [`BatchWrite::update`]. Each has the same effect as the method of
/// [`Update`](crate::Update) with the same name.
#[derive(Clone, Debug)]
pub struct FieldChange(pub(crate) v1::FieldOperation);

impl FieldChange {
    /// Sets a field to a value.
    pub fn set(field: impl Into<String>, value: impl Into<Bytes>) -> Self {
        Self::new(field.into(), FieldAction::SetBytes(value.into()))
    }

    /// Adds `by` to a counter.
    pub fn increment(field: impl Into<String>, by: i64) -> Self {
        Self::new(field.into(), FieldAction::Increment(by))
    }

    /// Adds elements to a set.
    pub fn add_elements(
        field: impl Into<String>,
        elements: impl IntoIterator<Item = impl Into<String>>,
    ) -> Self {
        let elements = elements.into_iter().map(Into::into).collect();
        Self::new(field.into(), FieldAction::AddElements(v1::FieldElements { elements }))
    }

    /// Removes elements from a set.
    pub fn remove_elements(
        field: impl Into<String>,
        elements: impl IntoIterator<Item = impl Into<String>>,
    ) -> Self {
        let elements = elements.into_iter().map(Into::into).collect();
        Self::new(field.into(), FieldAction::RemoveElements(v1::FieldElements { elements }))
    }

    /// Removes a field of any type.
    pub fn remove(field: impl Into<String>) -> Self {
        Self::new(field.into(), FieldAction::Remove(true))
    }

    fn new(field: String, action: FieldAction) -> Self {
        Self(v1::FieldOperation { field, action: Some(action) })
    }
}
