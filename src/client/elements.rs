//! Reading and loading the elements of collections: the hashes, lists, sets and sorted sets of
//! strong keyspaces.

use coterie_proto::v1::{self, Collection, Element};

use crate::error::ClientError;
use crate::keyspace::{Keyspace, builders};
use crate::transport::calls;

impl Keyspace {
    /// Reads one page of the elements of a collection. A list is read from front to back. The order
    /// of the other types is unspecified.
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
    ///         println!("{:?} = {:?}", element.member, element.value);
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

    /// Replaces the value of a key with a collection of up to 1000 elements. `collection_type` is
    /// `hash`, `list`, `set` or `zset`. To load a larger collection, send the remaining elements
    /// with an [offset](PutElements::offset). The call is idempotent.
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
    /// let ada = Element { member: Some("ada".into()), score: Some(12.5), value: None };
    /// keyspace.put_elements("scores", "zset", vec![ada]).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn put_elements(
        &self,
        key: impl AsRef<[u8]>,
        collection_type: impl Into<String>,
        elements: Vec<Element>,
    ) -> PutElements {
        let mut builder = PutElements::for_key(self, key);
        builder.call.request.r#type = collection_type.into();
        builder.call.request.elements = elements;
        builder
    }
}

calls! { "coterie.v1.Kv":
    ListElementsRequest => v1::ListElementsResponse, ListElements key reads;
    PutElementsRequest => v1::PutElementsResponse, PutElements key idempotent;
}

builders! {
    /// A request to read elements, returned by [`Keyspace::list_elements`].
    ListElements(ListElementsRequest key) => Option<ElementPage> = page_from_proto;
    /// A request to load elements, returned by [`Keyspace::put_elements`].
    PutElements(PutElementsRequest key) => ();
}

impl ListElements {
    /// Sets the maximum number of elements in the page, from 1 to 1000. Defaults to 100.
    pub fn limit(mut self, limit: u32) -> Self {
        self.call.request.limit = limit;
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
}

fn page_from_proto(response: v1::ListElementsResponse) -> Option<ElementPage> {
    let v1::ListElementsResponse { collection, elements, cursor, expires_at_ms } = response;
    let cursor = Some(cursor).filter(|cursor| !cursor.is_empty());
    Some(ElementPage { collection: collection?, elements, cursor, expires_at_ms })
}
