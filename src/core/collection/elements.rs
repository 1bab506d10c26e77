//! Operations on collections of any type: reading elements in pages, appending and copying.

use bytes::Bytes;

use crate::collection::discarded::has_discarded_rows;
use crate::collection::entries::EntryRange;
use crate::collection::header::{
    CollectionError, CollectionHeader, CollectionId, CollectionType, Result,
};
use crate::collection::list::{End, List};
use crate::collection::map::{Map, MapEntry};
use crate::collection::sorted_set::{ScoredMember, SortedSet};
use crate::collection::store::transaction::ShardTransaction;
use crate::collection::stream::Stream;
use crate::collection::stream::entry::StreamEntry;
use crate::listing::{Direction, KeyRange};

/// The number of rows that [`copy`] reads at a time.
const COPY_PAGE_ROWS: usize = 64;

/// An element of a collection.
#[derive(Clone, Debug, PartialEq)]
pub enum Element {
    /// A field of a hash.
    Field {
        /// The name of the field.
        name: Bytes,
        /// The value of the field.
        value: Bytes,
    },
    /// An item of a list.
    Item(Bytes),
    /// A member of a set.
    Member(Bytes),
    /// A member of a sorted set.
    Scored {
        /// The member.
        member: Bytes,
        /// The score.
        score: f64,
    },
    /// An entry of a stream.
    Entry(StreamEntry),
}

impl Element {
    /// Returns the type of the collections that hold such elements.
    pub fn collection_type(&self) -> CollectionType {
        match self {
            Element::Field { .. } => CollectionType::Hash,
            Element::Item(_) => CollectionType::List,
            Element::Member(_) => CollectionType::Set,
            Element::Scored { .. } => CollectionType::SortedSet,
            Element::Entry(_) => CollectionType::Stream,
        }
    }

    /// Returns the size of the element's largest part. `--max-value-size` applies to each part.
    pub fn largest_value_bytes(&self) -> usize {
        match self {
            Element::Field { name, value } => name.len().max(value.len()),
            Element::Item(bytes) | Element::Member(bytes) => bytes.len(),
            Element::Scored { member, .. } => member.len(),
            Element::Entry(entry) => entry.size_bytes(),
        }
    }

    /// Returns the size of the element's data.
    pub fn size_bytes(&self) -> usize {
        match self {
            Element::Field { name, value } => name.len() + value.len(),
            Element::Item(bytes) | Element::Member(bytes) => bytes.len(),
            Element::Scored { member, .. } => member.len() + size_of::<f64>(),
            Element::Entry(entry) => entry.size_bytes(),
        }
    }
}

/// One page of the elements of a collection.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ElementPage {
    /// The elements.
    pub elements: Vec<Element>,
    /// The cursor of the next page, or 0 if this page is the last.
    pub next_cursor: u128,
}

/// Returns the page that starts at `cursor`, which is 0 for the first page. A page ends once it has
/// `max_count` elements or `max_bytes` bytes, and only the last page can be empty.
///
/// Lists and streams are read in order, and the other types in no particular order. An element that
/// exists during the whole scan is returned exactly once, unless a change in the middle of a list
/// moves it. The caller is responsible for checking permissions.
///
/// # Errors
/// Fails if the elements cannot be read.
pub fn read_page(
    transaction: &ShardTransaction<'_>,
    header: &CollectionHeader,
    cursor: u128,
    max_count: usize,
    max_bytes: usize,
) -> Result<ElementPage> {
    let convert: fn(MapEntry) -> Result<Element> = match header.collection_type {
        CollectionType::List => {
            let list = List::from_header(header.clone())?;
            return read_list_page(transaction, &list, cursor as u64, max_count, max_bytes);
        }
        CollectionType::Hash => {
            |entry| Ok(Element::Field { name: entry.member, value: entry.value })
        }
        CollectionType::Stream => {
            let range = EntryRange::ALL;
            return read_stream_page(transaction, header, range, cursor, max_count, max_bytes);
        }
        CollectionType::Set => |entry| Ok(Element::Member(entry.member)),
        CollectionType::SortedSet => |entry| {
            let ScoredMember { member, score } = ScoredMember::from_map_entry(entry)?;
            Ok(Element::Scored { member, score })
        },
    };
    let cursor = cursor as u64;
    let page = if header.collection_type == CollectionType::SortedSet {
        SortedSet::from_header(header.clone())?.page(transaction, cursor, max_count, max_bytes)?
    } else {
        Map::from_header(header.clone())?.page(transaction, cursor, max_count, max_bytes)?
    };
    let elements = page.entries.into_iter().map(convert).collect::<Result<_, _>>()?;
    Ok(ElementPage { elements, next_cursor: page.next_cursor.into() })
}

/// Like [`read_page`], for a range of a stream. The cursor is the ID of an entry, which is never 0.
pub(crate) fn read_stream_page(
    transaction: &ShardTransaction<'_>,
    header: &CollectionHeader,
    range: EntryRange,
    cursor: u128,
    max_count: usize,
    max_bytes: usize,
) -> Result<ElementPage> {
    let stream = Stream::from_header(header.clone())?;
    let range = if cursor == 0 { range } else { range.resume_at(cursor.into()) };
    let (entries, next_id) = range.read(transaction, &stream, max_count, max_bytes)?;
    let elements = entries.into_iter().map(Element::Entry).collect();
    Ok(ElementPage { elements, next_cursor: next_id.map_or(0, u128::from) })
}

/// Like [`read_page`], for a sorted set in score order. The cursor is a rank, so writes between two
/// pages can skip or repeat members.
pub(crate) fn read_page_by_score(
    transaction: &ShardTransaction<'_>,
    header: &CollectionHeader,
    cursor: u128,
    max_count: usize,
    max_bytes: usize,
) -> Result<ElementPage> {
    let set = SortedSet::from_header(header.clone())?;
    let start = set.len().min(cursor as u64);
    let mut elements = Vec::new();
    let mut page_bytes = 0;
    for entry in set.iter(transaction, start..start + max_count as u64, Direction::Forward) {
        let ScoredMember { member, score } = entry?;
        page_bytes += member.len();
        elements.push(Element::Scored { member, score });
        if page_bytes >= max_bytes {
            break;
        }
    }
    let end = start + elements.len() as u64;
    Ok(ElementPage { elements, next_cursor: if end < set.len() { end.into() } else { 0 } })
}

/// Pushes and pops do not invalidate the [cursor](List::first_cursor) of a list.
fn read_list_page(
    transaction: &ShardTransaction<'_>,
    list: &List,
    cursor: u64,
    max_count: usize,
    max_bytes: usize,
) -> Result<ElementPage> {
    let start = cursor.saturating_sub(list.first_cursor());
    let indexes = start..start.saturating_add(max_count.max(1) as u64);
    let mut elements = Vec::new();
    let mut page_bytes = 0;
    for item in list.iter(transaction, indexes, Direction::Forward) {
        let item = item?;
        page_bytes += item.len();
        elements.push(Element::Item(item));
        if page_bytes >= max_bytes {
            break;
        }
    }
    let end = start + elements.len() as u64;
    let next_cursor = if end < list.len() { list.first_cursor() + end } else { 0 };
    Ok(ElementPage { elements, next_cursor: next_cursor.into() })
}

/// Adds elements to a collection, and returns its new header, which the caller must store. Items
/// are added to the back of a list. `header` may come from [`CollectionHeader::new`].
///
/// # Errors
/// Fails if an element is of another type than the collection, or cannot be written.
pub fn append(
    transaction: &mut ShardTransaction<'_>,
    mut header: CollectionHeader,
    elements: &[Element],
) -> Result<CollectionHeader> {
    if header.len == 0 && header.state.is_empty() {
        header.state = match header.collection_type {
            CollectionType::List => List::new(transaction).flush(transaction)?.state,
            CollectionType::Stream => Stream::new(transaction).flush(transaction)?.state,
            map_type => Map::new(transaction, map_type).to_header().state,
        };
    }
    match header.collection_type {
        CollectionType::List => {
            let mut list = List::from_header(header)?;
            for element in elements {
                let Element::Item(item) = element else { return Err(CollectionError::WrongType) };
                list.push(transaction, End::Back, item)?;
            }
            list.flush(transaction)
        }
        CollectionType::SortedSet => {
            let mut set = SortedSet::from_header(header)?;
            for element in elements {
                let Element::Scored { member, score } = element else {
                    return Err(CollectionError::WrongType);
                };
                set.insert(transaction, member, *score)?;
            }
            set.flush(transaction)
        }
        CollectionType::Stream => {
            let mut stream = Stream::from_header(header)?;
            for element in elements {
                let Element::Entry(entry) = element else { return Err(CollectionError::WrongType) };
                stream.append(transaction, entry)?;
            }
            stream.flush(transaction)
        }
        map_type @ (CollectionType::Hash | CollectionType::Set) => {
            let mut map = Map::from_header(header)?;
            for element in elements {
                match (map_type, element) {
                    (CollectionType::Hash, Element::Field { name, value }) => {
                        map.insert(transaction, name, value)?
                    }
                    (CollectionType::Set, Element::Member(member)) => {
                        map.insert(transaction, member, &[])?
                    }
                    _ => return Err(CollectionError::WrongType),
                };
            }
            Ok(map.to_header())
        }
    }
}

/// Copies a collection to a new ID, and returns the header of the copy, which the caller must
/// store. The copy has the same TTL.
///
/// # Errors
/// Fails if the rows cannot be read, or exceed the write limit.
pub fn copy(
    transaction: &mut ShardTransaction<'_>,
    header: &CollectionHeader,
) -> Result<CollectionHeader> {
    // Where possible, discarded rows are left out, because they may far outnumber the elements.
    let rows = match header.collection_type {
        CollectionType::List => return List::from_header(header.clone())?.copy(transaction),
        CollectionType::SortedSet if has_discarded_rows(transaction, header.id)? => {
            return SortedSet::from_header(header.clone())?.copy(transaction);
        }
        CollectionType::Stream if has_discarded_rows(transaction, header.id)? => {
            return Stream::from_header(header.clone())?.copy(transaction);
        }
        CollectionType::Hash | CollectionType::Set => Map::from_header(header.clone())?.row_range(),
        _ => header.id.element_range(),
    };
    let id = CollectionId::generate(transaction);
    copy_rows(transaction, rows, id)?;
    Ok(CollectionHeader { id, ..header.clone() })
}

/// Copies a range of another collection's rows to the collection `id`. An ID occurs only as the
/// prefix of row keys, so the rows remain valid.
pub(super) fn copy_rows(
    transaction: &mut ShardTransaction<'_>,
    mut unread: KeyRange,
    id: CollectionId,
) -> Result<()> {
    loop {
        let page = transaction.scan_element_page(&unread, Direction::Forward, COPY_PAGE_ROWS)?;
        id.put_copies(transaction, page.rows)?;
        let Some(last_key) = page.reached else { return Ok(()) };
        unread = unread.after(&last_key, Direction::Forward);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::collection::store::memory::MemoryShard;
    use crate::collection::store::rows::Table;

    fn element(collection_type: CollectionType, number: u32) -> Element {
        let member = Bytes::from(format!("{number:03}"));
        match collection_type {
            CollectionType::Hash => Element::Field { name: member.clone(), value: member },
            CollectionType::List => Element::Item(member),
            CollectionType::Set => Element::Member(member),
            CollectionType::Stream => Element::Entry(StreamEntry {
                id: (u128::from(number + 1) << 64).into(),
                fields: vec![(member.clone(), member)],
            }),
            CollectionType::SortedSet => Element::Scored { member, score: number.into() },
        }
    }

    #[test]
    fn pages_of_a_copy_hold_the_appended_elements() {
        for collection_type in CollectionType::ALL.iter().copied() {
            let elements: Vec<_> =
                (0..200).map(|number| element(collection_type, number)).collect();
            let call = |transaction: &mut ShardTransaction<'_>| {
                let mut header = CollectionHeader::new(collection_type, transaction);
                for chunk in elements.chunks(70) {
                    header = append(transaction, header, chunk).unwrap();
                }
                let copied = copy(transaction, &header).unwrap();
                append(transaction, header, &[element(collection_type, 999)]).unwrap();
                let mut found = Vec::new();
                let mut cursor = 0;
                loop {
                    let page = read_page(transaction, &copied, cursor, 30, 100).unwrap();
                    assert!((1..=30).contains(&page.elements.len()));
                    found.extend(page.elements);
                    cursor = page.next_cursor;
                    if cursor == 0 {
                        return found;
                    }
                }
            };
            let mut found = MemoryShard::default().transact(call).unwrap();
            if !matches!(collection_type, CollectionType::List | CollectionType::Stream) {
                found.sort_by_cached_key(|element| format!("{element:?}"));
            }
            assert_eq!(found, elements);
        }
    }

    /// Encryption at rest does not cover row keys. Apart from the collection ID, any row key that
    /// two equal collections have in common must be independent of the elements. Otherwise an
    /// attacker could use the key to confirm a guessed element.
    #[test]
    fn row_keys_do_not_reveal_elements() {
        for collection_type in CollectionType::ALL {
            let mut shard = MemoryShard::default();
            let mut row_keys = |numbers: std::ops::Range<u32>| {
                let elements: Vec<_> = numbers.map(|n| element(collection_type, n)).collect();
                let call = |transaction: &mut ShardTransaction<'_>| {
                    let header = CollectionHeader::new(collection_type, transaction);
                    append(transaction, header, &elements).unwrap();
                    let keys = transaction.writes().table(Table::Elements).keys();
                    let suffixes = keys.map(|key| key.as_bytes()[CollectionId::BYTES..].to_vec());
                    suffixes.collect::<BTreeSet<_>>()
                };
                shard.transact(call).unwrap()
            };
            let shared = &row_keys(0..200) & &row_keys(0..200);
            assert!(shared.is_subset(&row_keys(200..400)), "{collection_type}");
        }
    }

    #[test]
    fn element_of_another_type_is_rejected() {
        let call = |transaction: &mut ShardTransaction<'_>| {
            let header = CollectionHeader::new(CollectionType::Set, transaction);
            append(transaction, header, &[element(CollectionType::Hash, 1)])
        };
        assert_eq!(MemoryShard::default().transact(call), Ok(Err(CollectionError::WrongType)));
    }
}
