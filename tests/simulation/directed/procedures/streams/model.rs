//! A model of one stream, one sorted set and one list. It shares no code with the real ones.
//!
//! The leader chooses the ID of an entry, and the reply that contains it may be lost. The model
//! therefore numbers its entries, and learns each ID from the first reply that shows it.

use std::collections::BTreeMap;

use crate::invariants::Violation;

/// An entry has one ID, which exceeds the IDs of all earlier entries, including removed ones.
pub(super) const IDS_RISE: &str = "stream_ids_only_rise";

/// An acknowledged write takes effect once, and an entry exists until it is trimmed or deleted.
pub(super) const ENTRIES_ARE_KEPT: &str = "stream_entries_are_never_lost";

/// A group delivers each entry once. The entry is then pending, with the right owner and delivery
/// count, until it is acknowledged, its owner or group is deleted, or a claim finds it removed.
pub(super) const ENTRIES_STAY_PENDING: &str = "entries_stay_pending_until_acknowledged";

/// A removal from a sorted set or a list removes exactly the elements that it selects.
const REMOVALS_ARE_EXACT: &str = "removals_are_exact";

/// The position of an entry among all entries that were ever added.
type EntryNumber = usize;

/// The milliseconds and the sequence number.
type EntryId = (u64, u64);

/// Parses a word of a reply, if it is the ID of an entry.
pub(super) fn parse_id(word: &str) -> Option<EntryId> {
    let (ms, sequence) = word.split_once('-')?;
    Some((ms.parse().ok()?, sequence.parse().ok()?)).filter(|id| *id != (0, 0))
}

/// One expected word of a flattened reply.
#[derive(Debug)]
enum Word {
    Text(String),
    IdOf(EntryNumber),
    /// An idle time.
    Any,
}

fn text(value: impl ToString) -> Word {
    Word::Text(value.to_string())
}

fn integer(argument: &str) -> usize {
    argument.parse().expect("the argument is a number")
}

#[derive(Clone, Default)]
struct Group {
    /// The entries from this number on have not been delivered.
    next: EntryNumber,
    pending: BTreeMap<EntryNumber, Delivery>,
}

#[derive(Clone, Default)]
struct Delivery {
    consumer: String,
    count: u64,
}

impl Group {
    fn deliver(&mut self, number: EntryNumber, consumer: &str) {
        let delivery = self.pending.entry(number).or_default();
        delivery.consumer = consumer.to_owned();
        delivery.count += 1;
    }
}

/// The expected state of a keyspace.
#[derive(Clone, Default)]
pub(super) struct Model {
    /// The value of each entry's only field, `f`.
    entries: BTreeMap<EntryNumber, String>,
    entries_added: usize,
    ids: BTreeMap<EntryNumber, EntryId>,
    groups: BTreeMap<String, Group>,
    scores: BTreeMap<String, usize>,
    items: Vec<String>,
}

impl Model {
    /// Executes a command, and checks its flattened reply if the client received one.
    pub(super) fn check(&mut self, command: &str, reply: Option<&str>) -> Result<(), Violation> {
        let words: Vec<&str> = command.split(' ').collect();
        let (invariant, expected) = match words[0] {
            "XGROUP" | "XREADGROUP" | "XACK" | "XCLAIM" | "XAUTOCLAIM" | "XPENDING" => {
                (ENTRIES_STAY_PENDING, self.execute_on_group(&words))
            }
            name if name.starts_with('X') => (ENTRIES_ARE_KEPT, self.execute_on_stream(&words)),
            name if name.starts_with('Z') => {
                (REMOVALS_ARE_EXACT, self.execute_on_sorted_set(&words))
            }
            _ => (REMOVALS_ARE_EXACT, self.execute_on_list(&words)),
        };
        let Some(reply) = reply else { return Ok(()) };
        let actual: Vec<&str> = reply.split_whitespace().collect();
        let violation = |invariant, index: usize| {
            let expected: Vec<&Word> = expected.iter().skip(index).take(8).collect();
            let actual = actual[index..].join(" ");
            let detail = format!(
                "{command:.100} returned `{actual:.200}` from word {index} on, not {expected:?}"
            );
            Err(Violation { invariant, detail })
        };
        for index in 0..expected.len().max(actual.len()) {
            let is_match = match (expected.get(index), actual.get(index)) {
                (Some(Word::Text(text)), Some(word)) => text == word,
                (Some(Word::IdOf(number)), Some(word)) => {
                    parse_id(word).is_some_and(|id| *self.ids.entry(*number).or_insert(id) == id)
                }
                (Some(Word::Any), Some(_)) => true,
                _ => false,
            };
            if !is_match {
                return violation(invariant, index);
            }
        }
        let is_misordered =
            |word: &Word| matches!(word, Word::IdOf(number) if !self.is_in_order(*number));
        expected.iter().position(is_misordered).map_or(Ok(()), |index| violation(IDS_RISE, index))
    }

    /// Returns whether an entry's ID is between the nearest known IDs.
    fn is_in_order(&self, number: EntryNumber) -> bool {
        let id = &self.ids[&number];
        self.ids.range(..number).next_back().is_none_or(|(_, earlier)| earlier < id)
            && self.ids.range(number + 1..).next().is_none_or(|(_, later)| id < later)
    }

    fn number_of(&self, argument: &str) -> EntryNumber {
        let wanted = parse_id(argument);
        let found = self.ids.iter().rfind(|(_, id)| Some(**id) == wanted);
        *found.expect("clients send only IDs from earlier replies").0
    }

    fn numbers_from(&self, first: EntryNumber, count: &str) -> Vec<EntryNumber> {
        self.entries.range(first..).take(integer(count)).map(|(number, _)| *number).collect()
    }

    /// Returns the words of entries. A removed entry has only its ID.
    fn describe(&self, numbers: &[EntryNumber]) -> Vec<Word> {
        let mut words = Vec::new();
        for number in numbers {
            words.push(Word::IdOf(*number));
            if let Some(value) = self.entries.get(number) {
                words.extend([text("f"), text(value)]);
            }
        }
        words
    }

    /// Returns the reply to a read of new entries, which is null if there are none.
    fn describe_read(&self, key: &str, numbers: &[EntryNumber]) -> Vec<Word> {
        let key = (!numbers.is_empty()).then(|| text(key));
        key.into_iter().chain(self.describe(numbers)).collect()
    }

    fn execute_on_stream(&mut self, words: &[&str]) -> Vec<Word> {
        let len = self.entries.len();
        match *words {
            ["XADD", _, _, "f", value] => {
                self.entries.insert(self.entries_added, value.to_owned());
                self.entries_added += 1;
                vec![Word::IdOf(self.entries_added - 1)]
            }
            ["XTRIM", _, "MAXLEN", max] => {
                while self.entries.len() > integer(max) {
                    self.entries.pop_first();
                }
                vec![text(len - self.entries.len())]
            }
            ["XTRIM", _, "MINID", id] => {
                self.entries = self.entries.split_off(&self.number_of(id));
                vec![text(len - self.entries.len())]
            }
            ["XDEL", _, id] => {
                self.entries.remove(&self.number_of(id));
                vec![text(len - self.entries.len())]
            }
            ["XLEN", _] => vec![text(len)],
            ["XRANGE", _, "-", "+", "COUNT", count] => self.describe(&self.numbers_from(0, count)),
            ["XREAD", "COUNT", count, .., key, id] => {
                self.describe_read(key, &self.numbers_from(self.number_of(id) + 1, count))
            }
            _ => panic!("the model lacks {words:?}"),
        }
    }

    fn group(&mut self, name: &str) -> &mut Group {
        self.groups.get_mut(name).expect("a destroyed group is created again atomically")
    }

    fn execute_on_group(&mut self, words: &[&str]) -> Vec<Word> {
        match *words {
            ["XGROUP", "CREATE", _, group, start] => {
                let next = if start == "$" { self.entries_added } else { 0 };
                self.groups.insert(group.to_owned(), Group { next, ..Group::default() });
                vec![text("OK")]
            }
            ["XGROUP", "DESTROY", _, group] => {
                vec![text(u8::from(self.groups.remove(group).is_some()))]
            }
            ["XGROUP", "DELCONSUMER", _, group, consumer] => {
                let pending = &mut self.group(group).pending;
                let len = pending.len();
                pending.retain(|_, delivery| delivery.consumer != consumer);
                vec![text(len - pending.len())]
            }
            ["XREADGROUP", "GROUP", group, consumer, "COUNT", count, .., key, ">"] => {
                let numbers = self.numbers_from(self.groups[group].next, count);
                for number in &numbers {
                    self.group(group).deliver(*number, consumer);
                    self.group(group).next = number + 1;
                }
                self.describe_read(key, &numbers)
            }
            ["XREADGROUP", "GROUP", group, consumer, "COUNT", count, "STREAMS", key, "0"] => {
                let numbers = self.pending_numbers(group, Some(consumer), integer(count));
                for number in &numbers {
                    if self.entries.contains_key(number) {
                        self.group(group).deliver(*number, consumer);
                    }
                }
                [text(key)].into_iter().chain(self.describe(&numbers)).collect()
            }
            ["XACK", _, group, ref ids @ ..] => {
                let numbers: Vec<EntryNumber> = ids.iter().map(|id| self.number_of(id)).collect();
                let pending = &mut self.group(group).pending;
                vec![text(numbers.iter().filter_map(|number| pending.remove(number)).count())]
            }
            ["XCLAIM", _, group, consumer, "0", id] => {
                let number = self.number_of(id);
                if self.claim(group, consumer, number) {
                    self.describe(&[number])
                } else {
                    Vec::new()
                }
            }
            ["XAUTOCLAIM", _, group, consumer, "0", "-", "COUNT", count] => {
                let next = self.groups[group].pending.keys().nth(integer(count));
                let mut reply = vec![next.map_or(text("0-0"), |number| Word::IdOf(*number))];
                let numbers = self.pending_numbers(group, None, integer(count));
                let (claimed, removed): (Vec<_>, Vec<_>) =
                    numbers.into_iter().partition(|number| self.claim(group, consumer, *number));
                reply.extend(self.describe(&[claimed, removed].concat()));
                reply
            }
            ["XPENDING", _, group, "-", "+", count, ref consumer @ ..] => {
                let numbers =
                    self.pending_numbers(group, consumer.first().copied(), integer(count));
                let describe = |number| {
                    let Delivery { consumer, count } = &self.groups[group].pending[&number];
                    [Word::IdOf(number), text(consumer), Word::Any, text(count)]
                };
                numbers.into_iter().flat_map(describe).collect()
            }
            _ => panic!("the model lacks {words:?}"),
        }
    }

    fn pending_numbers(&self, group: &str, owner: Option<&str>, count: usize) -> Vec<EntryNumber> {
        let pending = self.groups[group].pending.iter();
        let owned =
            pending.filter(|(_, delivery)| owner.is_none_or(|name| name == delivery.consumer));
        owned.take(count).map(|(number, _)| *number).collect()
    }

    /// Transfers an entry if it is pending and still exists, and returns whether it did.
    fn claim(&mut self, group: &str, consumer: &str, number: EntryNumber) -> bool {
        if !self.entries.contains_key(&number) {
            self.group(group).pending.remove(&number);
        }
        let is_pending = self.groups[group].pending.contains_key(&number);
        if is_pending {
            self.group(group).deliver(number, consumer);
        }
        is_pending
    }

    fn execute_on_sorted_set(&mut self, words: &[&str]) -> Vec<Word> {
        let len = self.scores.len();
        match *words {
            ["ZADD", _, ref pairs @ ..] => {
                self.scores
                    .extend(pairs.chunks(2).map(|pair| (pair[1].to_owned(), integer(pair[0]))));
                vec![text(self.scores.len() - len)]
            }
            ["ZREMRANGEBYSCORE", _, min, max] => {
                self.scores.retain(|_, score| !(integer(min)..=integer(max)).contains(score));
                vec![text(len - self.scores.len())]
            }
            ["ZMSCORE", _, ref members @ ..] => {
                members.iter().filter_map(|member| self.scores.get(*member)).map(text).collect()
            }
            ["ZRANGE", _, "0", "-1", "WITHSCORES"] => {
                let mut members: Vec<_> = self.scores.iter().collect();
                members.sort_by_key(|(_, score)| **score);
                members
                    .into_iter()
                    .flat_map(|(member, score)| [text(member), text(score)])
                    .collect()
            }
            _ => panic!("the model lacks {words:?}"),
        }
    }

    fn execute_on_list(&mut self, words: &[&str]) -> Vec<Word> {
        let len = self.items.len();
        match *words {
            ["RPUSH", _, ref items @ ..] => {
                self.items.extend(items.iter().map(|item| (*item).to_owned()));
                vec![text(self.items.len())]
            }
            ["LREM", _, "0", removed] => {
                self.items.retain(|item| item != removed);
                vec![text(len - self.items.len())]
            }
            ["LTRIM", _, start, "-1"] => {
                let kept = integer(start.strip_prefix('-').expect("an index from the end"));
                self.items.drain(..len.saturating_sub(kept));
                vec![text("OK")]
            }
            ["LRANGE", _, "0", "-1"] => self.items.iter().map(text).collect(),
            _ => panic!("the model lacks {words:?}"),
        }
    }
}

#[test]
fn wrong_replies_violate_their_invariants() {
    let mut model = Model::default();
    assert_eq!(model.check("XADD s * f a", None), Ok(()));
    assert_eq!(model.check("XADD s * f b", Some("5-0")), Ok(()));
    assert_eq!(model.check("XGROUP CREATE s g 0", Some("OK")), Ok(()));
    assert_eq!(model.check("XREADGROUP GROUP g c COUNT 1 STREAMS s >", None), Ok(()));
    for (command, reply, expected) in [
        ("XRANGE s - + COUNT 9", "4-0 f a 5-0 f b", None),
        ("XRANGE s - + COUNT 9", "6-0 f a 5-0 f b", Some(IDS_RISE)),
        ("XADD s * f c", "5-0", Some(IDS_RISE)),
        ("XRANGE s - + COUNT 9", "4-0 f a", Some(ENTRIES_ARE_KEPT)),
        ("XPENDING s g - + 9", "4-0 c 70 1", None),
        ("XPENDING s g - + 9", "", Some(ENTRIES_STAY_PENDING)),
        ("LRANGE l 0 -1", "item", Some(REMOVALS_ARE_EXACT)),
    ] {
        let violation = model.clone().check(command, Some(reply)).err();
        assert_eq!(violation.map(|it| it.invariant), expected, "{command}: {reply}");
    }
}
