//! Reading and loading the elements of collections: the hashes, lists, sets, sorted sets and
//! streams of strong keyspaces. Also appending to streams.

use bytes::Bytes;
use coterie_proto::v1::put_elements_request::Content;
use coterie_proto::v1::{self, Collection, Element, EntryField, StreamState};

use crate::error::ClientError;
use crate::keyspace::{Keyspace, builders};
use crate::transport::calls;

impl Keyspace {
    /// Reads one page of the elements of a collection. A list is read from front to back, and a
    /// stream in the order of its IDs. The order of the other types is unspecified.
    ///
    /// The result is `None` if the key has no value, or if the collection that the
    /// [cursor](ListElements::cursor) refers to has been deleted or replaced. Each page is
    /// linearizable, but the pages together are not a snapshot.
    ///
    /// # Errors
    /// Fails with a [`ClientError`] if the keyspace is not a strong keyspace or is unavailable. The
    /// code is `wrong_value` if the key holds something other than a collection.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut cursor = None;
    /// while let Some(page) = keyspace.list_elements("user:42").cursor(cursor).await? {
    ///     for element in page.elements {
    ///         println!("{:?} = {:?}", element.member, element.value_bytes);
    ///     }
    ///     cursor = page.cursor;
    ///     if cursor.is_none() {
    ///         break;
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn list_elements(&self, key: impl AsRef<[u8]>) -> ListElements {
        ListElements::for_key(self, key)
    }

    /// Replaces the value of a key with a collection of up to 1000 elements. To load a larger
    /// collection, send the remaining elements with an [offset](PutElements::offset). The call is
    /// idempotent.
    ///
    /// # Errors
    /// Fails with a [`ClientError`] if the keyspace is not a strong keyspace or is unavailable. The
    /// code is `invalid_argument` if an element does not fit the type.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use coterie_client::Element;
    ///
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// let ada = Element { member: Some("ada".into()), score: Some(12.5), ..Element::default() };
    /// keyspace.put_elements("scores", coterie_client::CollectionType::Zset, vec![ada]).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn put_elements(
        &self,
        key: impl AsRef<[u8]>,
        collection_type: v1::CollectionType,
        elements: Vec<Element>,
    ) -> PutElements {
        let mut builder = PutElements::for_key(self, key);
        builder.call.request.r#type = collection_type.into();
        builder.call.request.elements = elements;
        builder
    }

    /// Adds one page of [state](ListElements::stream_state_only), such as consumer groups, to an existing
    /// stream. The call is idempotent.
    ///
    /// # Errors
    /// Fails with a [`ClientError`] if the keyspace is not a strong keyspace or is unavailable. The
    /// code is `invalid_argument` if the key does not hold a stream.
    pub fn put_stream_state(&self, key: impl AsRef<[u8]>, state: StreamState) -> PutElements {
        let mut builder = PutElements::for_key(self, key);
        builder.call.request.content = Some(Content::StreamState(state));
        builder
    }

    /// Replaces the value of a key with a string that may be as large as a Redis command can store.
    /// For smaller values, [`Keyspace::put`] is faster.
    ///
    /// # Errors
    /// Fails with a [`ClientError`] if the keyspace is not a strong keyspace or is unavailable.
    pub fn put_large_value(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> PutElements {
        let mut builder = PutElements::for_key(self, key);
        builder.call.request.content = Some(Content::ValueBytes(value.into()));
        builder
    }

    /// Appends an entry to a stream, and returns its ID, which is above all earlier ones. A missing
    /// stream is created. The entry is appended at most once, however often the client retries.
    ///
    /// # Errors
    /// Fails with a [`ClientError`] if the entry has no [field](AppendEntry::field), or if the
    /// keyspace is not a strong keyspace or is unavailable. The code is `wrong_value` if the key
    /// holds something other than a stream.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// let id = keyspace.append_entry("lobby").field("text", "Tea?").max_length(1000).await?;
    /// let later = keyspace.list_elements("lobby").after_id(id).await?.unwrap_or_default();
    /// for entry in later.elements {
    ///     println!("{}: {:?}", entry.id(), entry.field("text"));
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn append_entry(&self, key: impl AsRef<[u8]>) -> AppendEntry {
        AppendEntry::for_key(self, key)
    }
}

calls! { "coterie.v1.Kv":
    ListElementsRequest => v1::ListElementsResponse, ListElements key reads;
    PutElementsRequest => v1::PutElementsResponse, PutElements key idempotent;
    AppendEntryRequest => v1::AppendEntryResponse, AppendEntry key session;
}

builders! {
    /// A request to read elements, returned by [`Keyspace::list_elements`].
    ListElements(ListElementsRequest key) => Option<ElementPage> = page_from_proto;
    /// A request to load elements, returned by [`Keyspace::put_elements`].
    PutElements(PutElementsRequest key) => ();
    /// A request to append to a stream, returned by [`Keyspace::append_entry`].
    AppendEntry(AppendEntryRequest key ttl) => String = |response| response.id;
}

impl AppendEntry {
    /// Adds a field to the entry.
    pub fn field(mut self, name: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.call.request.fields.push(EntryField::new(name, value));
        self
    }

    /// Removes the oldest entries, so that at most this many remain.
    pub fn max_length(mut self, max_length: impl Into<Option<u64>>) -> Self {
        self.call.request.max_length = max_length.into();
        self
    }
}

impl ListElements {
    /// Sets the maximum number of elements in the page, from 1 to 1000. Defaults to 100.
    pub fn limit(mut self, limit: u32) -> Self {
        self.call.request.limit = limit;
        self
    }

    /// Sets the lowest ID to return from a stream. In all bounds, a time in Unix milliseconds covers
    /// all IDs with that time, and an empty string sets no bound.
    #[allow(clippy::wrong_self_convention, reason = "the option has this name in all interfaces")]
    pub fn from_id(mut self, id: impl Into<String>) -> Self {
        self.call.request.from_id = id.into();
        self
    }

    /// Returns only the entries of a stream that have a higher ID.
    pub fn after_id(mut self, id: impl Into<String>) -> Self {
        self.call.request.after_id = id.into();
        self
    }

    /// Sets the highest ID to return from a stream.
    pub fn to_id(mut self, id: impl Into<String>) -> Self {
        self.call.request.to_id = id.into();
        self
    }

    /// Returns the newest entries of a stream first.
    pub fn reverse(mut self, reverse: bool) -> Self {
        self.call.request.reverse = reverse;
        self
    }

    /// Reads the counters and the consumer groups of a stream instead of its entries. See
    /// [`ElementPage::stream_state`].
    pub fn stream_state_only(mut self, stream_state_only: bool) -> Self {
        self.call.request.stream_state_only = stream_state_only;
        self
    }

    /// Continues from the [`ElementPage::cursor`] of the previous page.
    pub fn cursor(mut self, cursor: impl Into<Option<String>>) -> Self {
        self.call.request.cursor = cursor.into().unwrap_or_default();
        self
    }
}

impl PutElements {
    /// Sets the number of elements that earlier calls have sent. Unless it is 0, the elements are
    /// added to the existing collection.
    pub fn offset(mut self, offset: u64) -> Self {
        self.call.request.offset = offset;
        self
    }

    /// Sets the expiry time of the collection in Unix milliseconds. With `None`, it never expires.
    /// Without this call, a new collection gets the keyspace's default TTL.
    pub fn expires_at_ms(mut self, expires_at_ms: impl Into<Option<u64>>) -> Self {
        self.call.request.expires_at_ms = expires_at_ms.into();
        self.call.request.no_ttl = self.call.request.expires_at_ms.is_none();
        self
    }

    /// Raises the last ID of a stream, and stores the stream even if it is empty.
    pub fn last_id(mut self, id: impl Into<Option<String>>) -> Self {
        self.call.request.last_id = id.into();
        self
    }

    /// Sends the request.
    ///
    /// # Errors
    /// See [`Keyspace::put_elements`].
    pub async fn send(self) -> Result<(), ClientError> {
        // The request has no session, which a write that is routed to a shard would need.
        self.call.send_to_any_node().await.map(drop)
    }
}

/// One page of the elements of a collection.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct ElementPage {
    /// The type and the current length of the collection.
    pub collection: Collection,
    /// The elements.
    pub elements: Vec<Element>,
    /// The cursor for the next page, or `None` on the last page.
    pub cursor: Option<String>,
    /// When the collection expires, in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
    /// The highest ID that a stream has assigned, even if that entry has been removed.
    pub last_id: Option<String>,
    /// One page of the state of a stream, if it was [requested](ListElements::stream_state_only).
    pub stream_state: Option<StreamState>,
}

fn page_from_proto(response: v1::ListElementsResponse) -> Option<ElementPage> {
    Some(ElementPage {
        collection: response.collection?,
        elements: response.elements,
        cursor: Some(response.cursor).filter(|cursor| !cursor.is_empty()),
        expires_at_ms: response.expires_at_ms,
        last_id: response.last_id,
        stream_state: response.stream_state,
    })
}
