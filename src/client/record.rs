//! Records: their typed fields, and updates of those fields.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use coterie_proto::v1;
use coterie_proto::v1::field::Kind;
use coterie_proto::v1::{FieldResult, Receipt};

use crate::keyspace::{Keyspace, builders};
use crate::options::Level;
use crate::transport::calls;
use crate::write::Condition;
use crate::write_batch::FieldChange;

impl Keyspace {
    /// Updates named fields, and creates the key if needed. The key holds a record in a record
    /// keyspace, and a hash in a strong keyspace, where a field cannot hold a set.
    ///
    /// Add from 1 to 1,000 operations to the returned builder. They are applied atomically and in
    /// order. Concurrent updates of other fields, increments and additions to sets are all kept.
    ///
    /// # Errors
    /// Fails with a [`ClientError`](crate::ClientError) if the write is rejected or cannot be
    /// confirmed in time. The code is `wrong_value` if an operation does not fit the type of its
    /// field, or if the key holds a value, counter or set instead of named fields.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Keyspace;
    /// # async fn example(users: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// let update = users.update("ada").increment("logins", 1).set("city", "London");
    /// let updated = update.add_elements("roles", ["admin"]).remove("invitation").await?;
    /// println!("{} logins", updated.results[0].count);
    /// # Ok(())
    /// # }
    /// ```
    pub fn update(&self, key: impl AsRef<[u8]>) -> Update {
        Update::for_key(self, key)
    }
}

calls! { "coterie.v1.Kv":
    UpdateRequest => v1::UpdateResponse, Update 7 key session expiry;
}

builders! {
    /// A request to update the fields of a record, returned by [`Keyspace::update`].
    ///
    /// In a record keyspace, the client retries an update only if the failed attempt was certainly
    /// not applied, because its increments could otherwise count twice.
    Update(UpdateRequest key only_if level write_quorum sloppy write_context ttl expires_at)
        => UpdateResult = |response| UpdateResult {
            results: response.results,
            receipt: response.receipt.unwrap_or_default(),
        };
}

impl Update {
    /// Sets a field to a value, whatever its type was.
    pub fn set(self, field: impl Into<String>, value: impl Into<Bytes>) -> Self {
        self.push_operation(FieldChange::set(field, value))
    }

    /// Adds `by` to a counter, or to a value that is a decimal integer. A missing field counts as 0.
    pub fn increment(self, field: impl Into<String>, by: i64) -> Self {
        self.push_operation(FieldChange::increment(field, by))
    }

    /// Adds elements to a set. A missing field counts as an empty set.
    pub fn add_elements(
        self,
        field: impl Into<String>,
        elements: impl IntoIterator<Item = impl Into<String>>,
    ) -> Self {
        self.push_operation(FieldChange::add_elements(field, elements))
    }

    /// Removes elements from a set. An element that is added concurrently stays in the set.
    pub fn remove_elements(
        self,
        field: impl Into<String>,
        elements: impl IntoIterator<Item = impl Into<String>>,
    ) -> Self {
        self.push_operation(FieldChange::remove_elements(field, elements))
    }

    /// Removes a field of any type. A record whose last field is removed no longer exists.
    pub fn remove(self, field: impl Into<String>) -> Self {
        self.push_operation(FieldChange::remove(field))
    }

    fn push_operation(mut self, change: FieldChange) -> Self {
        self.call.request.operations.push(change.0);
        self
    }
}

/// The result of [`Keyspace::update`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct UpdateResult {
    /// The result of each operation, in order. In a record keyspace, it may not reflect concurrent
    /// updates on other replicas. In a strong keyspace, it is empty if the update was retried, and
    /// the results were too large to cache.
    pub results: Vec<FieldResult>,
    /// The version that the write created, the replicas involved, and the consistency guarantee
    /// that held.
    pub receipt: Receipt,
}

/// The content of a field of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Field {
    /// A value. Of two concurrent values, the later one wins.
    Value(Bytes),
    /// The total of a counter.
    Counter(i64),
    /// The elements of a set.
    Set(BTreeSet<String>),
}

/// Converts the fields of a response. Omits fields of a type that this client does not know.
pub(crate) fn fields_from_proto(
    fields: impl IntoIterator<Item = (String, v1::Field)>,
) -> BTreeMap<String, Field> {
    let convert = |(name, field): (String, v1::Field)| {
        let field = match field.kind? {
            Kind::Value(text) => Field::Value(text.into()),
            Kind::ValueBytes(bytes) => Field::Value(bytes),
            Kind::Counter(total) => Field::Counter(total),
            Kind::Set(set) => Field::Set(set.elements.into_iter().collect()),
        };
        Some((name, field))
    };
    fields.into_iter().filter_map(convert).collect()
}
