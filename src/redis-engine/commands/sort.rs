//! `SORT` and `SORT_RO`.
//!
//! `ALPHA` compares bytes, as Redis does in the C locale. The keys that `BY` and `GET` patterns name
//! are read with the caller's permissions, and must be in the same shard as the sorted key.

use std::cmp::Ordering;
use std::ops::Range;

use bytes::Bytes;
use coterie_core::collection::ValueKind;
use coterie_core::collection::header::{CollectionError, CollectionHeader, CollectionType};
use coterie_core::collection::list::{End, List};
use coterie_core::collection::map::Map;
use coterie_core::collection::reader::ReadBudget;
use coterie_core::collection::set::Set;
use coterie_core::collection::sorted_set::SortedSet;
use coterie_core::collection::store::transaction::ShardTransaction;
use coterie_core::listing::Direction;
use coterie_core::types::Key;

use crate::arguments::{parse_integer, parse_lenient_double, to_key, to_upper};
use crate::command::{Argument, Command, CommandError, CommandResult, Context, Effect, KeySpec};
use crate::reply::RespValue;

pub(crate) const COMMANDS: &[Command] = &[
    Command::new("sort", -2, Effect::Write, KeySpec::Custom(key_positions), |c, a| {
        sort(c, a, true)
    })
    .with_key_patterns(),
    Command::read("sort_ro", -2, |c, a| sort(c, a, false)).with_key_patterns(),
];

/// Returns the positions of the sorted key and of the destination.
fn key_positions(arguments: &[Argument]) -> Vec<usize> {
    let options = SortOptions::parse(arguments, true).ok();
    let destination_at = options.and_then(|options| options.destination_at);
    (1..arguments.len().min(2)).chain(destination_at).collect()
}

#[derive(Debug, Default)]
struct SortOptions<'a> {
    direction: Direction,
    compares_bytes: bool,
    /// Set by a `BY` pattern without `*`.
    keeps_order: bool,
    weight_pattern: Option<&'a [u8]>,
    output_patterns: Vec<&'a [u8]>,
    offset: u64,
    max_count: Option<u64>,
    /// The position of the argument of `STORE`.
    destination_at: Option<usize>,
}

impl<'a> SortOptions<'a> {
    fn parse(arguments: &'a [Argument], allows_store: bool) -> CommandResult<Self> {
        let mut options = SortOptions::default();
        let mut unparsed = arguments.get(2..).unwrap_or_default();
        while let [option, rest @ ..] = unparsed {
            unparsed = rest;
            match (to_upper(option).as_str(), rest) {
                ("ASC", _) => options.direction = Direction::Forward,
                ("DESC", _) => options.direction = Direction::Reverse,
                ("ALPHA", _) => options.compares_bytes = true,
                ("LIMIT", [offset, count, rest @ ..]) => {
                    options.offset = u64::try_from(parse_integer(offset)?).unwrap_or(0);
                    options.max_count = u64::try_from(parse_integer(count)?).ok();
                    unparsed = rest;
                }
                ("STORE", [_, rest @ ..]) if allows_store => {
                    options.destination_at = Some(arguments.len() - rest.len() - 1);
                    unparsed = rest;
                }
                ("BY", [pattern, rest @ ..]) => {
                    options.weight_pattern = Some(pattern);
                    options.keeps_order |= !pattern.contains(&b'*');
                    unparsed = rest;
                }
                ("GET", [pattern, rest @ ..]) => {
                    options.output_patterns.push(pattern);
                    unparsed = rest;
                }
                _ => return Err(CommandError::Syntax),
            }
        }
        Ok(options)
    }

    /// Returns the positions that `LIMIT` selects from `len` elements.
    fn positions(&self, len: u64) -> Range<u64> {
        let end = self.max_count.map_or(len, |count| self.offset.saturating_add(count));
        self.offset.min(len)..end.min(len)
    }

    fn apply_limit(&self, mut elements: Vec<Bytes>) -> Vec<Bytes> {
        let positions = self.positions(elements.len() as u64);
        elements.truncate(positions.end as usize);
        elements.split_off(positions.start as usize)
    }
}

/// `SORT key [BY pattern] [LIMIT offset count] [GET pattern ...] [ASC | DESC] [ALPHA] [STORE key]`
fn sort(
    context: &mut Context<'_, '_>,
    arguments: &[Argument],
    allows_store: bool,
) -> CommandResult {
    let options = SortOptions::parse(arguments, allows_store)?;
    let transaction = &mut *context.transaction;
    let elements = select_elements(transaction, &to_key(&arguments[1]), &options)?;

    let mut budget = ReadBudget::new(transaction);
    let mut outputs = Vec::new();
    for element in elements {
        for pattern in &options.output_patterns {
            let output = look_up(transaction, pattern, &element)?;
            budget.charge(output.as_ref().map_or(0, Bytes::len))?;
            outputs.push(output);
        }
        if options.output_patterns.is_empty() {
            outputs.push(Some(element));
        }
    }

    let Some(destination_at) = options.destination_at else {
        return Ok(RespValue::Array(outputs.into_iter().map(RespValue::bulk_or_null).collect()));
    };
    let mut list = List::new(transaction);
    for output in outputs {
        list.push(transaction, End::Back, &output.unwrap_or_default())?;
    }
    list.store(transaction, &to_key(&arguments[destination_at]))?;
    Ok(RespValue::count(list.len()))
}

/// Returns the elements of `key` in the requested order, with the limit applied.
fn select_elements(
    transaction: &ShardTransaction<'_>,
    key: &Key,
    options: &SortOptions<'_>,
) -> CommandResult<Vec<Bytes>> {
    let Some(value) = transaction.get(key)? else { return Ok(Vec::new()) };
    let header = CollectionHeader::from_value(&value).ok();
    let Some(header) = header.filter(|header| header.collection_type != CollectionType::Set) else {
        let mut members = Set::from_value(&value)?.members(transaction)?;
        if !options.keeps_order {
            return sort_elements(transaction, members, options);
        }
        // A set has no order to keep. Byte order makes the result reproducible.
        members.sort_unstable();
        if options.direction == Direction::Reverse {
            members.reverse();
        }
        return Ok(options.apply_limit(members));
    };
    if options.keeps_order {
        let positions = options.positions(header.len);
        return Ok(read_positions(transaction, header, options.direction, positions)?);
    }
    let positions = 0..header.len;
    let elements = read_positions(transaction, header, Direction::Forward, positions)?;
    sort_elements(transaction, elements, options)
}

/// Reads the elements of a list or sorted set at `positions`, counted in `direction`.
fn read_positions(
    transaction: &ShardTransaction<'_>,
    header: CollectionHeader,
    direction: Direction,
    positions: Range<u64>,
) -> Result<Vec<Bytes>, CollectionError> {
    if header.collection_type == CollectionType::List {
        let indexes = match direction {
            Direction::Forward => positions,
            Direction::Reverse => header.len - positions.end..header.len - positions.start,
        };
        return List::from_header(header)?.items(transaction, indexes, direction);
    }
    let entries =
        SortedSet::from_header(header)?.select_ranks(transaction, direction, positions)?;
    Ok(entries.into_iter().map(|entry| entry.member).collect())
}

/// What an element is sorted by. One sort uses only one of the variants.
#[derive(PartialEq, PartialOrd)]
enum Weight {
    /// A number that is not NaN, and the element, which breaks ties.
    Number(f64, Bytes),
    /// A byte string. A missing one is ordered first.
    Text(Option<Bytes>),
}

/// Sorts elements by their weights, and applies the limit.
fn sort_elements(
    transaction: &ShardTransaction<'_>,
    elements: Vec<Bytes>,
    options: &SortOptions<'_>,
) -> CommandResult<Vec<Bytes>> {
    let mut budget = ReadBudget::new(transaction);
    transaction.reserve_memory(elements.len() * size_of::<(Weight, Bytes)>())?;
    let mut weighted = Vec::with_capacity(elements.len());
    for element in elements {
        let text = match options.weight_pattern {
            Some(pattern) => look_up(transaction, pattern, &element)?,
            None => Some(element.clone()),
        };
        let weight = if options.compares_bytes {
            budget.charge(text.as_ref().map_or(0, Bytes::len)).map_err(|error| match error {
                CollectionError::ReadTooLarge { max_bytes } => {
                    CommandError::SortWeightsTooLarge { max_bytes }
                }
                error => error.into(),
            })?;
            Weight::Text(text)
        } else {
            let number = parse_lenient_double(&text.unwrap_or_default()).ok_or_else(|| {
                CommandError::invalid("One or more scores can't be converted into double")
            })?;
            Weight::Number(number, element.clone())
        };
        weighted.push((weight, element));
    }
    weighted.sort_by(|(left, _), (right, _)| {
        let order = left.partial_cmp(right).unwrap_or(Ordering::Equal);
        if options.direction == Direction::Reverse { order.reverse() } else { order }
    });
    Ok(options.apply_limit(weighted.into_iter().map(|(_, element)| element).collect()))
}

/// Returns the value that a `BY` or `GET` pattern names for an element.
///
/// The pattern `#` is the element itself. Otherwise the element replaces the first `*`, which gives
/// the key of a string, or the key of a hash if the pattern continues with `->field`.
fn look_up(
    transaction: &ShardTransaction<'_>,
    pattern: &[u8],
    element: &Bytes,
) -> Result<Option<Bytes>, CollectionError> {
    transaction.charge_work(pattern.len() + element.len())?;
    if pattern == b"#" {
        return Ok(Some(element.clone()));
    }
    let Some(star) = pattern.iter().position(|byte| *byte == b'*') else { return Ok(None) };
    let suffix = &pattern[star + 1..];
    let arrow = suffix.windows(2).position(|pair| pair == b"->");
    let arrow = arrow.filter(|arrow| arrow + 2 < suffix.len());
    let key_suffix = &suffix[..arrow.unwrap_or(suffix.len())];
    let key = Key::new(&[&pattern[..star], element, key_suffix].concat());
    let Some(arrow) = arrow else {
        let string = transaction.get(&key)?.filter(|value| value.kind == ValueKind::String);
        return Ok(string.map(|value| value.bytes));
    };
    match Map::load(transaction, &key, CollectionType::Hash) {
        Ok(Some(hash)) => hash.get(transaction, &suffix[arrow + 2..]),
        Ok(None) | Err(CollectionError::WrongType) => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::cluster::access::Permission;

    use super::*;
    use crate::testing::{TestDatabase, parse_command};

    fn database() -> TestDatabase {
        let mut database = TestDatabase::default();
        database.check("RPUSH list 10 9 2", "3");
        database.check("MSET weight:10 1 weight:9 -1", "OK");
        database.check("HSET user:2 name two", "1");
        database
    }

    #[test]
    fn elements_are_sorted_as_numbers_or_bytes() {
        let mut database = database();
        database.check("SORT list", "[2, 9, 10]");
        database.check("SORT list ALPHA DESC LIMIT 1 5", "[2, 10]");
        database.check("SORT list BY nosort DESC LIMIT 0 2", "[2, 9]");
        database.check("ZADD z 1 b 2 a", "2");
        database.check("SORT z BY nosort", "[b, a]");
        database.check("SORT z", "!ERR One or more scores");
        database.check("SORT user:2", "!WRONGTYPE");
    }

    #[test]
    fn patterns_read_strings_and_hash_fields() {
        let mut database = database();
        database.check("SORT list BY weight:* GET # GET user:*->name", "[9, nil, 2, two, 10, nil]");
        database.check("SORT list GET weight:* STORE user:2", "3");
        database.check("LRANGE user:2 0 -1", "[, -1, 1]");
        database.check("SORT_RO list STORE user:2", "!ERR syntax error");
    }

    #[test]
    fn patterns_cannot_read_keys_without_permission() {
        let mut database = database();
        database.shard.denied.insert((Permission::Read, Key::from("weight:9")));
        database.check("SORT list GET weight:*", "!NOPERM");
        database.check("SORT list BY weight:*", "!NOPERM");
    }

    #[test]
    fn large_weights_are_not_reported_as_a_large_reply() {
        let mut database = database();
        database.check("SETRANGE weight:2 999 x", "1000");
        database.shard.limits.max_reply_bytes = 500;
        database.check("SORT list BY weight:* ALPHA LIMIT 0 1", "!ERR the strings to sort by");
    }

    #[test]
    fn destination_is_a_key() {
        assert_eq!(key_positions(&parse_command("SORT k GET store STORE out ALPHA")), [1, 5]);
    }
}
