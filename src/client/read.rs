//! Reads: of one key, and of a keyspace's keys page by page.

use bytes::Bytes;

use crate::client::failure::ClientError;
use crate::client::keyspace::{Keyspace, builders};
use crate::client::transport::calls;
use crate::codec::NOT_FOUND;
use crate::proto::v1;
use crate::proto::v1::Receipt;
use crate::protocol::consistency::Consistency;
use crate::protocol::quorum::level::Level;

impl Keyspace {
    /// Reads a value.
    pub fn get(&self, key: impl Into<String>) -> Get {
        Get::of(self, key)
    }

    /// Says whether a key has a value, without fetching it.
    pub fn exists(&self, key: impl Into<String>) -> Exists {
        Exists::of(self, key)
    }

    /// Lists the keys that have a value: one page, or with [`List::pages`] all of them.
    pub fn list(&self) -> List {
        List::new(self)
    }
}

calls! { "coterie.v1.Kv":
    GetRequest => v1::GetResponse, Get 2 key reads;
    ExistsRequest => v1::ExistsResponse, Exists 3 key reads;
    ListRequest => v1::ListResponse, List reads;
}

builders! {
    /// A read; see [`Keyspace::get`].
    Get(GetRequest key level r read_context consistency) => Option<Value>;
    /// A question whether there is a value; see [`Keyspace::exists`].
    Exists(ExistsRequest key level r read_context consistency) => bool = |it| it.exists;
    /// A listing; see [`Keyspace::list`].
    List(ListRequest level r consistency) => Page;
}

impl Get {
    /// Of a keyspace that keeps siblings: to fail where there are several, with the word
    /// `several_siblings`.
    pub fn one(mut self, one: bool) -> Self {
        self.call.request.one = one;
        self
    }

    /// Sends it. `None` for a key that has no value.
    pub async fn send(self) -> Result<Option<Value>, ClientError> {
        match self.call.send().await {
            Ok(answer) => Ok(Some(value(answer))),
            Err(ClientError::Refused { code, .. }) if code == NOT_FOUND => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// A value that was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// The value itself; of several siblings the one that was written last, of a counter its
    /// number in decimal digits, of a set its elements as an array in JSON.
    pub bytes: Bytes,
    /// All values of the key; several only in a keyspace that keeps siblings, where a write with
    /// the [context](Receipt::context) of this answer replaces them.
    pub siblings: Vec<Bytes>,
    /// The elements of a set, in the order of their bytes.
    pub elements: Vec<String>,
    /// Its version; the same as in the receipt.
    pub version: String,
    /// Which guarantee held.
    pub receipt: Receipt,
}

fn value(answer: v1::GetResponse) -> Value {
    let bytes: Bytes = answer.data.map(Into::into).unwrap_or_default();
    let receipt: Receipt = answer.receipt.unwrap_or_default();
    let sibling = |it: v1::Sibling| it.data.map(Into::into).unwrap_or_default();
    let mut siblings: Vec<Bytes> = answer.siblings.into_iter().map(sibling).collect();
    if siblings.is_empty() {
        siblings.push(bytes.clone());
    }
    let elements = answer.elements;
    Value { bytes, siblings, elements, version: receipt.version.clone(), receipt }
}

/// One page of a listing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// Keys that have a value: by partition, and within one in the order of their bytes. There may
    /// be fewer than were asked for, or none, although more follow.
    pub rows: Vec<Row>,
    /// The place where the next page begins; `None` when all is listed.
    pub cursor: Option<String>,
}

/// A key that has a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The key.
    pub key: String,
    /// Its value; `None` when only keys were asked for.
    pub value: Option<Bytes>,
    /// The version of the value.
    pub version: String,
    /// When the value ends by itself, in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
    /// How many values the key has; several only in a keyspace that keeps siblings, and then the
    /// one here is that which was written last.
    pub siblings: u32,
    /// Of a strong keyspace: whether the value is a set, as an array in JSON.
    pub is_set: bool,
}

impl List {
    /// Only keys that begin with this.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.call.request.prefix = prefix.into();
        self
    }

    /// Rows of a page, from 1 to 1000; 100 unless it is said.
    pub fn limit(mut self, limit: u32) -> Self {
        self.call.request.limit = limit;
        self
    }

    /// Where the page before ended.
    pub fn cursor(mut self, cursor: impl Into<Option<String>>) -> Self {
        self.call.request.cursor = cursor.into().unwrap_or_default();
        self
    }

    /// Leaves values out.
    pub fn keys_only(mut self, keys_only: bool) -> Self {
        self.call.request.keys_only = keys_only;
        self
    }

    /// Asks for one page.
    pub async fn send(self) -> Result<Page, ClientError> {
        let answer = self.call.ask_any().await?;
        let cursor = Some(answer.cursor).filter(|cursor| !cursor.is_empty());
        Ok(Page { rows: answer.rows.into_iter().map(row).collect(), cursor })
    }

    /// Goes through all pages from here on. A page that fails may be asked for again: the node that
    /// had it need not be the one that has the next.
    pub fn pages(self) -> Pages {
        Pages { next: Some(self) }
    }
}

/// The pages of a listing, one after the other.
#[derive(Clone, Debug)]
pub struct Pages {
    next: Option<List>,
}

impl Pages {
    /// The next page; `None` when all is listed.
    ///
    /// # Errors
    /// [`ClientError`]; calling again asks for the same page.
    pub async fn next(&mut self) -> Result<Option<Page>, ClientError> {
        let Some(list) = self.next.clone() else { return Ok(None) };
        let page = list.clone().send().await?;
        self.next = page.cursor.clone().map(|cursor| list.cursor(cursor));
        Ok(Some(page))
    }
}

fn row(row: v1::ListedRow) -> Row {
    let v1::ListedRow { key, data, version, expires_at_ms, siblings, is_set } = row;
    let value = data.map(Into::into);
    let siblings = siblings.unwrap_or(1);
    Row { key, value, version, expires_at_ms, siblings, is_set }
}
