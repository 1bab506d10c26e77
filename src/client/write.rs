//! Single-key writes, conditional writes and transactions.

use bytes::Bytes;
use coterie_proto::v1::condition::Expect;
use coterie_proto::v1::operation::Action;
use coterie_proto::v1::{OperationResult, Receipt};
use coterie_proto::{KeyFields, v1};

use crate::error::ClientError;
use crate::keyspace::{Keyspace, builders};
use crate::options::{Level, Ttl};
use crate::retry::Idempotency;
use crate::transport::calls;
use crate::write_batch::FieldChange;

impl Keyspace {
    /// Sets the value of a key.
    ///
    /// # Errors
    /// Fails with a [`ClientError`] if the write is rejected or cannot be confirmed in time.
    /// [`ClientError::outcome`] reports whether it may have taken effect.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use std::time::Duration;
    ///
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// let receipt = keyspace.put("presence/42", "active").ttl(Duration::from_secs(1800)).await?;
    /// println!("written at version {}", receipt.version);
    /// # Ok(())
    /// # }
    /// ```
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Put {
        let mut put = Put::for_key(self, key);
        put.call.request.data = Some(v1::put_request::Data::ValueBytes(value.into()));
        put
    }

    /// Deletes a key. Deleting a key that has no value succeeds.
    ///
    /// # Errors
    /// Fails with a [`ClientError`] if the write is rejected or cannot be confirmed in time.
    /// [`ClientError::outcome`] reports whether it may have taken effect.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// keyspace.delete("presence/42").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Delete {
        Delete::for_key(self, key)
    }

    /// Changes the TTL of a key, and keeps its value. Never creates a key or revives an expired one.
    ///
    /// Pass a [`Duration`](std::time::Duration), or [`Ttl::Never`] to remove the expiry. Requires
    /// both the `read` and the `write` permission.
    ///
    /// # Errors
    /// Fails with a [`ClientError`] if the write is rejected or cannot be confirmed in time.
    /// [`ClientError::outcome`] reports whether it may have taken effect. [`Ttl::Unspecified`] is
    /// rejected. A missing key is not an error.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use std::time::Duration;
    ///
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// if !keyspace.expire("presence/42", Duration::from_secs(1800)).await?.existed {
    ///     println!("the session has already expired");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn expire(&self, key: impl AsRef<[u8]>, ttl: impl Into<Ttl>) -> Expire {
        let ttl: Ttl = ttl.into();
        let mut expire = Expire::for_key(self, key);
        expire.call.request.ttl_ms = ttl.milliseconds();
        expire.call.request.no_ttl = ttl == Ttl::Never;
        expire
    }

    /// Appends to the value of a key. A missing value counts as empty. Strong keyspaces only.
    ///
    /// # Errors
    /// Fails with a [`ClientError`] if the write is rejected or cannot be confirmed in time.
    /// [`ClientError::outcome`] reports whether it may have taken effect. The code is
    /// `not_available` in a quorum keyspace.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// let result = keyspace.append("log", "started\n").await?;
    /// println!("the log has {} bytes", result.size_bytes);
    /// # Ok(())
    /// # }
    /// ```
    pub fn append(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Append {
        let mut append = Append::for_key(self, key);
        append.call.request.data = Some(v1::append_request::Data::ValueBytes(value.into()));
        append
    }

    /// Adds `by` to an integer value. Requires a record keyspace or a strong keyspace.
    ///
    /// Exact counts need a strong keyspace. In a record keyspace, an increment whose outcome is
    /// unknown is never retried, and may or may not have been counted.
    ///
    /// # Errors
    /// Fails with a [`ClientError`] if the write is rejected or cannot be confirmed in time.
    /// [`ClientError::outcome`] reports whether it may have taken effect. The write is rejected if
    /// the value is not an integer or would overflow.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// let result = keyspace.increment("visits", 1).await?;
    /// println!("{} visits", result.total);
    /// # Ok(())
    /// # }
    /// ```
    pub fn increment(&self, key: impl AsRef<[u8]>, by: i64) -> Increment {
        let mut increment = Increment::for_key(self, key);
        increment.call.request.by = Some(by);
        increment
    }

    /// Updates a set. Requires a record keyspace or a strong keyspace.
    ///
    /// Specify the changes with [`insert`](UpdateSet::insert) and [`remove`](UpdateSet::remove).
    ///
    /// # Errors
    /// Fails with a [`ClientError`] if the write is rejected or cannot be confirmed in time.
    /// [`ClientError::outcome`] reports whether it may have taken effect. The write is rejected if
    /// the value is not a set or would become too large.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// let result = keyspace.update_set("cart").insert(["tea", "milk"]).remove(["coffee"]).await?;
    /// println!("the cart has {} items", result.size);
    /// # Ok(())
    /// # }
    /// ```
    pub fn update_set(&self, key: impl AsRef<[u8]>) -> UpdateSet {
        UpdateSet::for_key(self, key)
    }

    /// Sets the value of a key and returns the previous value. Strong keyspaces only.
    ///
    /// # Errors
    /// Fails with a [`ClientError`] if the write is rejected or cannot be confirmed in time.
    /// [`ClientError::outcome`] reports whether it may have taken effect. The code is
    /// `not_available` in a quorum keyspace.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// let result = keyspace.get_and_set("color", "green").await?;
    /// println!("the previous value was {:?}", result.previous);
    /// # Ok(())
    /// # }
    /// ```
    pub fn get_and_set(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> GetAndSet {
        let mut write = GetAndSet::for_key(self, key);
        write.call.request.data = Some(v1::put_request::Data::ValueBytes(value.into()));
        write.call.request.return_previous = true;
        write
    }

    /// Starts a transaction, whose operations are applied atomically. Strong keyspaces only.
    ///
    /// A transaction across shards may have up to 100 keys, and is retried if it conflicts with
    /// another. Put its most contended key first, because the shard of that key takes no locks.
    ///
    /// # Errors
    /// See [`Transaction::send`].
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use coterie_client::Condition;
    ///
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// keyspace
    ///     .transact()
    ///     .check("{bank}alice", Condition::Value("100".into()))
    ///     .increment("{bank}alice", -40)
    ///     .increment("{bank}bob", 40)
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn transact(&self) -> Transaction {
        Transaction::new(self)
    }
}

calls! { "coterie.v1.Kv":
    PutRequest => v1::PutResponse, Put 1 key session expiry;
    DeleteRequest => v1::DeleteResponse, Delete 3 key session;
    IncrementRequest => v1::IncrementResponse, Increment 4 key session;
    AppendRequest => v1::AppendResponse, Append 5 key session;
    TransactRequest => v1::TransactResponse, Transact 6 operations session blocks;
    ExpireRequest => v1::ExpireResponse, Expire 8 key session;
}

builders! {
    /// A request to write a value, returned by [`Keyspace::put`].
    Put(PutRequest key only_if level write_quorum sloppy write_context ttl expires_at idempotent)
        => Receipt;
    /// A request to delete a key, returned by [`Keyspace::delete`].
    Delete(DeleteRequest key only_if level write_quorum sloppy write_context idempotent)
        => Receipt;
    /// A request to change the TTL of a key, returned by [`Keyspace::expire`].
    Expire(ExpireRequest key only_if level write_quorum write_context idempotent)
        => ExpireResult = |response| ExpireResult {
            existed: response.existed,
            receipt: response.receipt.unwrap_or_default(),
        };
    /// A request to append to a value, returned by [`Keyspace::append`].
    Append(AppendRequest key only_if ttl) => AppendResult = |response| AppendResult {
        size_bytes: response.size_bytes,
        receipt: response.receipt.unwrap_or_default(),
    };
    /// A request to swap a value, returned by [`Keyspace::get_and_set`].
    GetAndSet(PutRequest key only_if ttl) => GetAndSetResult = |response| GetAndSetResult {
        existed: response.existed,
        previous: response.data.map(Into::into),
        receipt: response.receipt.unwrap_or_default(),
    };
    /// A request to increment a counter, returned by [`Keyspace::increment`].
    ///
    /// In a quorum keyspace, the client retries an increment only if the failed attempt was
    /// certainly not applied. After an error with an unknown outcome, the increment may or may not
    /// have been counted.
    Increment(IncrementRequest key only_if level write_quorum sloppy write_context ttl)
        => IncrementResult = |response| IncrementResult {
            total: response.total,
            receipt: response.receipt.unwrap_or_default(),
        };
    /// A request to update a set, returned by [`Keyspace::update_set`].
    UpdateSet(
        UpdateRequest key only_if level write_quorum sloppy write_context ttl expires_at idempotent
    )
        => UpdateSetResult = |response| UpdateSetResult {
            size: response.size,
            receipt: response.receipt.unwrap_or_default(),
        };
    /// A list of operations that are applied atomically and in order, returned by
    /// [`Keyspace::transact`].
    Transaction(TransactRequest) => TransactionResult;
}

impl Put {
    /// Sends the request. Awaiting the builder has the same effect.
    ///
    /// # Errors
    /// See [`Keyspace::put`].
    pub async fn send(self) -> Result<Receipt, ClientError> {
        Ok(self.call.send_with_stamp().await?.receipt.unwrap_or_default())
    }
}

impl Delete {
    /// Sends the request. Awaiting the builder has the same effect.
    ///
    /// # Errors
    /// See [`Keyspace::delete`].
    pub async fn send(self) -> Result<Receipt, ClientError> {
        Ok(self.call.send_with_stamp().await?.receipt.unwrap_or_default())
    }
}

/// A condition on a key in a strong keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Condition {
    /// The key has no value.
    Absent,
    /// The key has a value.
    Present,
    /// The key's current version equals the given version. Take the version from an earlier read,
    /// or from the [`Receipt`] of an earlier write.
    Version(String),
    /// The key has exactly this value.
    Value(Bytes),
    /// The key's value is an integer below this number. In all comparisons, a missing key counts as
    /// 0, and a value that is not an integer fails with the code `wrong_value`.
    LessThan(i64),
    /// The key's value is an integer below or equal to this number.
    AtMost(i64),
    /// The key's value is an integer above this number.
    GreaterThan(i64),
    /// The key's value is an integer above or equal to this number.
    AtLeast(i64),
    /// The condition holds for the named field of the key's hash. See [`Condition::on_field`].
    Field(String, Box<Condition>),
}

impl Condition {
    /// Applies the condition to a field of the key's hash. A missing key has no fields.
    ///
    /// A field has no version and no fields, so a node rejects those two conditions.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::{Condition, Keyspace};
    /// # async fn example(shop: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// let purchase = shop.update("item:1").increment("stock", -1).set("buyer", "ada");
    /// purchase.only_if(Condition::AtLeast(1).on_field("stock")).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn on_field(self, name: impl Into<String>) -> Condition {
        Condition::Field(name.into(), Box::new(self))
    }
}

impl From<Condition> for v1::Condition {
    fn from(condition: Condition) -> Self {
        let expect = match condition {
            Condition::Absent => Expect::Absent(true),
            Condition::Present => Expect::Present(true),
            Condition::Version(version) => Expect::Version(version),
            Condition::Value(value) => Expect::ValueBytes(value),
            Condition::LessThan(number) => Expect::LessThan(number),
            Condition::AtMost(number) => Expect::AtMost(number),
            Condition::GreaterThan(number) => Expect::GreaterThan(number),
            Condition::AtLeast(number) => Expect::AtLeast(number),
            Condition::Field(name, condition) => {
                let invalid =
                    Expect::OnField(v1::FieldCondition { field: name.clone(), expect: None });
                let on_field = v1::Condition::from(*condition).on_field(name);
                return on_field.unwrap_or(v1::Condition { expect: Some(invalid) });
            }
        };
        v1::Condition { expect: Some(expect) }
    }
}

impl Increment {
    /// Sets the lowest allowed total. Strong keyspaces only.
    ///
    /// If the total would be lower, nothing changes and the request fails with
    /// [`ClientError::ConditionFailed`], which includes the current value. The shard evaluates the
    /// bound when it applies the increment, so concurrent increments need no retries.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::{ClientError, Keyspace};
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// match keyspace.increment("stock:tea", -1).min(0).await {
    ///     Ok(result) => println!("{} left", result.total),
    ///     Err(ClientError::ConditionFailed { .. }) => println!("sold out"),
    ///     Err(error) => return Err(error.into()),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn min(mut self, min: impl Into<Option<i64>>) -> Self {
        self.call.request.min = min.into();
        self
    }

    /// Sets the highest allowed total. See [`min`](Self::min).
    pub fn max(mut self, max: impl Into<Option<i64>>) -> Self {
        self.call.request.max = max.into();
        self
    }
}

/// The result of [`Keyspace::expire`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExpireResult {
    /// Whether the key existed. If not, nothing was changed.
    pub existed: bool,
    /// The new expiry time, the replicas involved, and the consistency guarantee that held.
    pub receipt: Receipt,
}

/// The result of [`Keyspace::increment`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct IncrementResult {
    /// The value after the increment. In a quorum keyspace, this is the total on the replica that
    /// applied the increment, so it may not include concurrent increments on other replicas.
    pub total: i64,
    /// The version that the write created, the replicas involved, and the consistency guarantee
    /// that held.
    pub receipt: Receipt,
}

/// The result of [`Keyspace::update_set`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct UpdateSetResult {
    /// The number of elements after the update. In a quorum keyspace, this is the size of the set
    /// on the replica that applied the update, so it may not reflect concurrent updates on other
    /// replicas.
    pub size: u64,
    /// The version that the write created, the replicas involved, and the consistency guarantee
    /// that held.
    pub receipt: Receipt,
}

/// The result of [`Keyspace::append`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AppendResult {
    /// The length of the value after the append, in bytes.
    pub size_bytes: u64,
    /// The version that the write created, the replicas involved, and the consistency guarantee
    /// that held.
    pub receipt: Receipt,
}

/// The result of a [`Transaction`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TransactionResult {
    /// The result of each operation, in order.
    ///
    /// The cluster stores a transaction's response in order to send it again if the client retries
    /// the transaction. If it has very many operations and returns no value, this list can be empty
    /// after a retry.
    pub results: Vec<OperationResult>,
    /// The version of the transaction, the replicas involved, and the consistency guarantee that
    /// held.
    pub receipt: Receipt,
}

/// The result of [`Keyspace::get_and_set`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GetAndSetResult {
    /// Whether the key had a value.
    pub existed: bool,
    /// The previous value.
    pub previous: Option<Bytes>,
    /// The version that the write created, the replicas involved, and the consistency guarantee
    /// that held.
    pub receipt: Receipt,
}

impl UpdateSet {
    /// Adds elements to the set.
    pub fn insert(mut self, elements: impl IntoIterator<Item = impl Into<String>>) -> Self {
        extend_unique(&mut self.call.request.add, elements);
        self
    }

    /// Removes elements from the set.
    ///
    /// In a quorum keyspace, a removal cancels only the additions that the client has seen. With a
    /// [context](Self::context), those are the additions seen by the read that returned the
    /// context. Without a context, they are the additions seen by a quorum read just before the
    /// write. If an element is added concurrently, it stays in the set.
    pub fn remove(mut self, elements: impl IntoIterator<Item = impl Into<String>>) -> Self {
        extend_unique(&mut self.call.request.remove, elements);
        self
    }
}

/// Adds elements to `list`, then sorts the list and removes duplicates.
fn extend_unique(list: &mut Vec<String>, elements: impl IntoIterator<Item = impl Into<String>>) {
    list.extend(elements.into_iter().map(Into::into));
    list.sort_unstable();
    list.dedup();
}

fn new_operation(key: &[u8], action: Action) -> v1::Operation {
    let KeyFields { key, key_bytes } = KeyFields::new(key);
    v1::Operation { key, key_bytes, action: Some(action), min: None, max: None }
}

impl Transaction {
    /// Sets the value of a key.
    pub fn put(self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Self {
        self.push_operation(key, Action::PutBytes(value.into()))
    }

    /// Appends to the value of a key.
    pub fn append(self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Self {
        self.push_operation(key, Action::AppendBytes(value.into()))
    }

    /// Deletes a key.
    pub fn delete(self, key: impl AsRef<[u8]>) -> Self {
        self.push_operation(key, Action::Delete(true))
    }

    /// Adds a check that aborts the transaction unless `condition` holds for `key`. The check sees
    /// the effects of the preceding operations.
    pub fn check(self, key: impl AsRef<[u8]>, condition: Condition) -> Self {
        self.push_operation(key, Action::Check(condition.into()))
    }

    /// Adds an operation that reads a key. The value is returned in that operation's entry of
    /// [`TransactionResult::results`].
    pub fn read(self, key: impl AsRef<[u8]>) -> Self {
        self.push_operation(key, Action::Read(true))
    }

    /// Adds an operation that deletes a key. The deleted value is returned in that operation's
    /// entry of [`TransactionResult::results`]. The operation fails if the key holds a set or
    /// another collection.
    pub fn get_and_delete(self, key: impl AsRef<[u8]>) -> Self {
        self.push_operation(key, Action::GetAndDelete(true))
    }

    /// Sets the value of a key and keeps its expiry time.
    pub fn replace(self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Self {
        self.push_operation(key, Action::ReplaceBytes(value.into()))
    }

    /// Adds `by` to an integer value. A missing value counts as 0.
    pub fn increment(self, key: impl AsRef<[u8]>, by: i64) -> Self {
        self.push_operation(key, Action::Add(by))
    }

    /// Like [`increment`](Self::increment), but aborts the transaction with
    /// [`ClientError::ConditionFailed`] if the result would be below `min` or above `max`.
    pub fn bounded_increment(
        mut self,
        key: impl AsRef<[u8]>,
        by: i64,
        min: impl Into<Option<i64>>,
        max: impl Into<Option<i64>>,
    ) -> Self {
        let add = new_operation(key.as_ref(), Action::Add(by));
        self.call.request.operations.push(v1::Operation {
            min: min.into(),
            max: max.into(),
            ..add
        });
        self
    }

    /// Changes fields of a hash, in order. Their results are in that operation's entry of
    /// [`TransactionResult::results`].
    pub fn update(
        self,
        key: impl AsRef<[u8]>,
        changes: impl IntoIterator<Item = FieldChange>,
    ) -> Self {
        let operations = changes.into_iter().map(|change| change.0).collect();
        self.push_operation(key, Action::Update(v1::FieldOperations { operations }))
    }

    /// Adds elements to a set.
    pub fn insert<E: Into<String>>(
        self,
        key: impl AsRef<[u8]>,
        elements: impl IntoIterator<Item = E>,
    ) -> Self {
        let add = elements.into_iter().map(Into::into).collect();
        self.push_operation(key, Action::ChangeSet(v1::SetChange { add, ..Default::default() }))
    }

    /// Removes elements from a set.
    pub fn remove<E: Into<String>>(
        self,
        key: impl AsRef<[u8]>,
        elements: impl IntoIterator<Item = E>,
    ) -> Self {
        let remove = elements.into_iter().map(Into::into).collect();
        self.push_operation(key, Action::ChangeSet(v1::SetChange { remove, ..Default::default() }))
    }

    /// Sets the expiry time of a key in Unix milliseconds, at most ten years ahead. If
    /// `expires_at_ms` is `None`, the key no longer expires.
    pub fn expires_at_ms(
        self,
        key: impl AsRef<[u8]>,
        expires_at_ms: impl Into<Option<u64>>,
    ) -> Self {
        self.push_operation(key, Action::ExpiresAtMs(expires_at_ms.into().unwrap_or_default()))
    }

    /// Sets the TTL of a key, with millisecond precision. Unlike [`Transaction::expires_at_ms`], it
    /// does not depend on this machine's clock.
    pub fn ttl(self, key: impl AsRef<[u8]>, ttl: std::time::Duration) -> Self {
        self.push_operation(key, Action::TtlMs(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)))
    }

    fn push_operation(mut self, key: impl AsRef<[u8]>, action: Action) -> Self {
        self.call.request.operations.push(new_operation(key.as_ref(), action));
        self
    }

    /// Sends the transaction.
    ///
    /// # Errors
    /// Returns [`ClientError::ConditionFailed`], with the operation's index and the state of its
    /// key, if a check fails. For other errors, [`ClientError::outcome`] reports whether the
    /// transaction may have been applied.
    pub async fn send(self) -> Result<TransactionResult, ClientError> {
        if self.call.request.operations.is_empty() {
            return Err(ClientError::invalid_argument(
                "operations",
                "a transaction must have at least one operation",
            ));
        }
        let response = self.call.send().await?;
        let receipt = response.receipt.unwrap_or_default();
        Ok(TransactionResult { results: response.results, receipt })
    }
}
