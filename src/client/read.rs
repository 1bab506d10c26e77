//! Reading single keys and listing a keyspace.

use std::collections::BTreeMap;

use bytes::Bytes;
use coterie_proto::v1::{Collection, Receipt};
use coterie_proto::{NOT_FOUND, v1};

use crate::error::{ClientError, Outcome, StatusCode};
use crate::keyspace::{Keyspace, builders};
use crate::options::{Consistency, Level};
use crate::record::{Field, fields_from_proto};
use crate::transport::calls;

impl Keyspace {
    /// Reads the value of a key. The result is `None` if the key has no value.
    ///
    /// # Errors
    /// Fails with a [`ClientError`] if the keyspace does not exist, or if too few replicas respond
    /// in time. A missing key is not an error, but one with [several
    /// siblings](Get::fail_on_siblings) is.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use coterie_client::Level;
    ///
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// if let Some(value) = keyspace.get("greeting").level(Level::Quorum).await? {
    ///     println!("{:?} at version {}", value.bytes()?, value.version);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn get(&self, key: impl AsRef<[u8]>) -> Get {
        Get::for_key(self, key).fail_on_siblings(true)
    }

    /// Checks whether a key has a value, without fetching the value.
    ///
    /// # Errors
    /// Fails with a [`ClientError`] if the keyspace does not exist, or if too few replicas respond
    /// in time.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// if !keyspace.exists("presence/42").await? {
    ///     println!("the session has expired");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn exists(&self, key: impl AsRef<[u8]>) -> Exists {
        Exists::for_key(self, key)
    }

    /// Lists keys and their values in key order. Await the builder for one page, use [`List::pages`]
    /// to iterate over all pages, or use [`List::count`] to count the keys.
    ///
    /// A range whose keys all have the same hash tag is read from one partition or shard. Any other
    /// range is merged from all of them, which costs more.
    ///
    /// # Errors
    /// Fails with a [`ClientError`] if the keyspace does not exist, or if too few replicas respond
    /// in time. The code is `invalid_argument` if the limit or the cursor is invalid.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// let newest = keyspace.list().prefix("orders/{ada}/").reverse(true).limit(10).await?;
    /// for row in newest.rows {
    ///     println!("{}", row.key);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn list(&self) -> List {
        List::new(self)
    }
}

calls! { "coterie.v1.Kv":
    GetRequest => v1::GetResponse, Get 2 key reads;
    ListRequest => v1::ListResponse, List reads;
}

builders! {
    /// A request to read a key, returned by [`Keyspace::get`].
    Get(GetRequest key level read_quorum read_context consistency) => Option<Value>;
    /// A request to check whether a key has a value, returned by [`Keyspace::exists`].
    Exists(GetRequest key level read_quorum read_context consistency) => bool;
    /// A request to list keys, returned by [`Keyspace::list`].
    List(ListRequest range level read_quorum consistency) => Page;
}

impl Exists {
    /// Sends the request.
    ///
    /// # Errors
    /// See [`Keyspace::exists`].
    pub async fn send(mut self) -> Result<bool, ClientError> {
        self.call.request.omit_value = true;
        Ok(Get { call: self.call }.send().await?.is_some())
    }
}

impl Get {
    /// Selects the fields of a record or a hash to return.
    ///
    /// Fields that the record does not have are omitted. The read fails with `wrong_value` if the
    /// key holds a value, counter or set instead of named fields.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use coterie_client::Field;
    ///
    /// # use coterie_client::Keyspace;
    /// # async fn example(users: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// let user = users.get("ada").fields(["city", "logins"]).await?.unwrap_or_default();
    /// if let Some(Field::Counter(logins)) = user.fields.get("logins") {
    ///     println!("{logins} logins");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn fields(mut self, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.call.request.field_names.extend(names.into_iter().map(Into::into));
        self
    }

    /// Like [`fields`](Self::fields), for all fields. Without either option, a read returns all fields
    /// of a record, but only the type and the length of a hash.
    pub fn all_fields(mut self, enabled: bool) -> Self {
        self.call.request.all_fields = enabled;
        self
    }

    /// Sets whether the read fails with `several_siblings` if the key has more than one value. It does
    /// by default, because a write with the read's context replaces all of them. Pass `false` to
    /// merge the [`siblings`](Value::siblings).
    pub fn fail_on_siblings(mut self, enabled: bool) -> Self {
        self.call.request.one = enabled;
        self
    }

    /// Sends the request. Returns `None` if the key has no value.
    ///
    /// # Errors
    /// See [`Keyspace::get`].
    pub async fn send(self) -> Result<Option<Value>, ClientError> {
        let all_fields = self.call.request.all_fields;
        match self.call.send().await {
            // A node of version 0.1.0 ignores `all_fields`, and returns any value.
            Ok(response) if all_fields && response.fields.is_empty() => {
                Err(ClientError::Rejected {
                    status: StatusCode::FailedPrecondition,
                    code: "wrong_value".to_owned(),
                    message: "the key has no named fields, or the node runs version 0.1.0"
                        .to_owned(),
                    outcome: Outcome::Failed,
                })
            }
            Ok(response) => Ok(Some(value_from_proto(response))),
            Err(ClientError::Rejected { code, .. }) if code == NOT_FOUND => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// The result of a read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Value {
    /// The most recently written sibling, for display. It is empty for a record or a collection.
    /// Use [`Value::bytes`] to get the value of the key.
    pub bytes: Bytes,
    /// All values of the key. There can be more than one only in a keyspace that keeps siblings
    /// (concurrently written values). To replace all of them, write with the
    /// [context](Receipt::context) of this read.
    pub siblings: Vec<Bytes>,
    /// The elements of a set, in byte order.
    pub elements: Vec<String>,
    /// The named fields, if the key holds a record.
    pub fields: BTreeMap<String, Field>,
    /// The type and the length, if the key holds a collection. [`Keyspace::list_elements`]
    /// returns the elements.
    pub collection: Option<Collection>,
    /// The version of the value. Same as `receipt.version`.
    pub version: String,
    /// Details of how the read was served.
    pub receipt: Receipt,
    /// `fields` does not show this if the record has none of the selected fields.
    is_record: bool,
}

impl Value {
    /// Returns the only value of the key. A counter is returned as decimal digits, and a set as a
    /// JSON array.
    ///
    /// # Errors
    /// Fails with `several_siblings` if the key has several [`siblings`](Self::siblings), and with
    /// `wrong_value` if it holds named [`fields`](Self::fields) or a
    /// [`collection`](Self::collection).
    pub fn bytes(&self) -> Result<&Bytes, ClientError> {
        require_one_value(self.siblings.len(), self.is_record, self.collection.as_ref())?;
        Ok(&self.bytes)
    }
}

/// Fails unless a key holds exactly one value, with the code that a node uses for the same problem.
pub(crate) fn require_one_value(
    siblings: usize,
    is_record: bool,
    collection: Option<&Collection>,
) -> Result<(), ClientError> {
    let error = |code: &str, message: String| ClientError::Rejected {
        status: StatusCode::FailedPrecondition,
        code: code.to_owned(),
        message,
        outcome: Outcome::Failed,
    };
    if siblings > 1 {
        let remedy = "merge the `siblings` of a read, and write the result with its context";
        Err(error("several_siblings", format!("the key has {siblings} siblings; {remedy}")))
    } else if is_record {
        Err(error("wrong_value", "the key holds a record; use `fields`".to_owned()))
    } else if let Some(collection) = collection {
        Err(error("wrong_value", format!("the key holds a {collection}; use `list_elements`")))
    } else {
        Ok(())
    }
}

fn value_from_proto(response: v1::GetResponse) -> Value {
    let is_record = response.data.is_none() && response.collection.is_none();
    let bytes: Bytes = response.data.map(Into::into).unwrap_or_default();
    let mut receipt: Receipt = response.receipt.unwrap_or_default();
    if !response.values_context.is_empty() {
        receipt.context = Some(response.values_context);
    }
    let sibling = |proto: v1::Sibling| proto.data.map(Into::into).unwrap_or_default();
    let mut siblings: Vec<Bytes> = response.values.into_iter().map(sibling).collect();
    if siblings.is_empty() {
        siblings.push(bytes.clone());
    }
    let v1::GetResponse { elements, collection, .. } = response;
    let fields = fields_from_proto(response.fields);
    let version = receipt.version.clone();
    Value { bytes, siblings, elements, fields, collection, version, receipt, is_record }
}

/// One page of keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Page {
    /// The rows, in key order or in reverse. A page may be short or empty even if more pages follow.
    pub rows: Vec<Row>,
    /// The cursor for the next page, or `None` on the last page.
    pub cursor: Option<String>,
}

/// A key in a [`Page`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Row {
    /// The key as text. Bytes that are not valid UTF-8 are replaced with U+FFFD.
    pub key: String,
    /// The exact key.
    pub key_bytes: Bytes,
    /// The most recently written sibling, for display. It is `None` for a record or a collection,
    /// and with [`List::keys_only`]. Use [`Row::value`] to get the value of the key.
    pub value: Option<Bytes>,
    /// The named fields, if the key holds a record and [`List::keys_only`] was not set.
    pub fields: BTreeMap<String, Field>,
    /// The version of the value.
    pub version: String,
    /// When the value expires, in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
    /// The number of values of the key. It can exceed 1 only in a keyspace that keeps siblings.
    /// [`Keyspace::get`] returns all of them.
    pub siblings: u32,
    /// Whether the value is a set, encoded as a JSON array.
    pub is_set: bool,
    /// The type and the length, if the key holds a collection.
    pub collection: Option<Collection>,
}

impl Row {
    /// Returns the only value of the key, or `None` if [`List::keys_only`] was set.
    ///
    /// # Errors
    /// See [`Value::bytes`].
    pub fn value(&self) -> Result<Option<&Bytes>, ClientError> {
        let is_record = !self.fields.is_empty();
        require_one_value(self.siblings as usize, is_record, self.collection.as_ref())?;
        Ok(self.value.as_ref())
    }
}

impl List {
    /// Sets whether to list the keys in descending order. [`start`](Self::start) is still the lower
    /// bound.
    pub fn reverse(mut self, reverse: bool) -> Self {
        self.call.request.reverse = reverse;
        self
    }

    /// Sets the maximum number of rows per page, from 1 to 1000. Defaults to 100.
    pub fn limit(mut self, limit: u32) -> Self {
        self.call.request.limit = limit;
        self
    }

    /// Continues from the [`Page::cursor`] of the previous page.
    pub fn cursor(mut self, cursor: impl Into<Option<String>>) -> Self {
        self.call.request.cursor = cursor.into().unwrap_or_default();
        self
    }

    /// Sets whether to list only the keys, without their values.
    pub fn keys_only(mut self, keys_only: bool) -> Self {
        self.call.request.keys_only = keys_only;
        self
    }

    /// Fetches one page.
    ///
    /// # Errors
    /// See [`Keyspace::list`].
    pub async fn send(self) -> Result<Page, ClientError> {
        let response = self.call.send_to_any_node().await?;
        let cursor = Some(response.cursor).filter(|cursor| !cursor.is_empty());
        Ok(Page { rows: response.rows.into_iter().map(row_from_proto).collect(), cursor })
    }

    /// Counts the keys, with as many requests as that takes. If a [`limit`](Self::limit) is set,
    /// counting stops there. That limit may exceed 1000.
    ///
    /// # Errors
    /// See [`Keyspace::list`].
    pub async fn count(mut self) -> Result<u64, ClientError> {
        self.call.request.count_only = true;
        let limit = u64::from(self.call.request.limit);
        let mut count = 0;
        loop {
            let response = self.call.clone().send_to_any_node().await?;
            count += response.count;
            if response.cursor.is_empty() || (limit > 0 && count >= limit) {
                return Ok(count);
            }
            self.call.request.limit = limit.saturating_sub(count) as u32;
            self.call.request.cursor = response.cursor;
        }
    }

    /// Returns an iterator over all remaining pages. Each page may come from a different node, and
    /// a failed page can be requested again.
    pub fn pages(self) -> Pages {
        Pages { next: Some(self) }
    }
}

/// An asynchronous iterator over pages, returned by [`List::pages`].
#[derive(Clone, Debug)]
pub struct Pages {
    next: Option<List>,
}

impl Pages {
    /// Fetches the next page, or returns `None` after the last one.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails. Calling this method again retries the same
    /// page.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut pages = keyspace.list().keys_only(true).pages();
    /// while let Some(page) = pages.next().await? {
    ///     for row in page.rows {
    ///         println!("{}", row.key);
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn next(&mut self) -> Result<Option<Page>, ClientError> {
        let Some(list) = self.next.clone() else { return Ok(None) };
        let page = list.clone().send().await?;
        self.next = page.cursor.clone().map(|cursor| list.cursor(cursor));
        Ok(Some(page))
    }
}

fn row_from_proto(proto: v1::ListedRow) -> Row {
    let v1::ListedRow { key, key_bytes, data, version, expires_at_ms, siblings, .. } = proto;
    let v1::ListedRow { is_set, collection, .. } = proto;
    let key_bytes = if key_bytes.is_empty() { Bytes::from(key) } else { key_bytes };
    let key = String::from_utf8_lossy(&key_bytes).into_owned();
    let value = data.map(Into::into);
    let siblings = siblings.unwrap_or(1);
    let fields = fields_from_proto(proto.fields);
    Row { key, key_bytes, value, fields, version, expires_at_ms, siblings, is_set, collection }
}
