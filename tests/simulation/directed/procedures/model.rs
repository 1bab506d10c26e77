//! The requests of the procedure workload, and the check of their history against a model.
//!
//! Every write also appends its ID to a journal, atomically. The final journal is therefore the
//! order in which the writes took effect, including those whose outcome the client never learned. A
//! read returns the journal's length, which places it in that order. The history is linearizable if
//! the order is consistent with real time, and if a model that follows it gives the same replies.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;

use coterie_core::types::Moment;

/// The number of keys that hold lists.
pub(super) const LISTS: usize = 3;

/// A request. Each `usize` is the number of a list.
#[derive(Clone, Copy, Debug)]
pub(super) enum Request {
    Read(usize),
    /// Appends the request's ID.
    Push(usize),
    Pop(usize),
    BlockingPop(usize),
    Move {
        from: usize,
        to: usize,
    },
    Rename {
        from: usize,
        to: usize,
    },
    Delete(usize),
    Increment,
    /// Adds this many elements to a list that expires soon. The model ignores that list.
    PushExpiring(u64),
    /// A transaction that is not a call. It increments the counter, and may change a list.
    Transact {
        change: Option<(usize, Overwrite)>,
        is_cross_shard: bool,
    },
}

/// How a transaction replaces a list.
#[derive(Clone, Copy, Debug)]
pub(super) enum Overwrite {
    Put,
    Delete,
}

/// A reply, flattened to strings. A null is empty, and any error is [`ERROR`].
pub(super) type FlatReply = Vec<String>;

pub(super) const ERROR: &str = "error";

/// What a client learned about its request.
#[derive(Clone, Debug)]
pub(super) enum Response {
    /// A call succeeded, and left the journal with this many entries.
    Replied {
        reply: FlatReply,
        journal_len: usize,
    },
    /// A transaction succeeded.
    Committed,
    NoEffect,
    Unknown,
}

/// A request with its response.
#[derive(Clone, Debug)]
pub(super) struct Event<R = Request> {
    pub(super) id: u64,
    pub(super) request: R,
    pub(super) response: Response,
    pub(super) started: Moment,
    pub(super) ended: Moment,
}

#[derive(Debug)]
enum Content {
    List(VecDeque<u64>),
    Text,
}

#[derive(Debug, Default)]
struct Model {
    keys: BTreeMap<usize, Content>,
    counter: u64,
}

impl Model {
    /// Executes a request. Returns `None` if the reply is an error.
    fn execute(&mut self, id: u64, request: Request) -> Option<FlatReply> {
        let reply = |number: u64| vec![number.to_string()];
        Some(match request {
            Request::Read(list) => self.list(list)?.iter().map(u64::to_string).collect(),
            Request::Push(list) => reply(self.push(list, id)?),
            Request::Pop(list) => self.pop(list)?.map(reply).unwrap_or_default(),
            // A blocking pop that finds nothing is not in the journal, so it never matches.
            Request::BlockingPop(list) => [list_key(list)]
                .into_iter()
                .chain(self.pop(list)?.map(|id| id.to_string()))
                .collect(),
            Request::Move { from, to } => {
                if self.list(from)?.is_empty() {
                    return Some(Vec::new());
                }
                self.list(to)?;
                let element = self.pop(from)??;
                self.push(to, element)?;
                reply(element)
            }
            Request::Rename { from, to } => {
                let content = self.keys.remove(&from)?;
                self.keys.insert(to, content);
                vec!["OK".to_owned()]
            }
            Request::Delete(list) => reply(self.keys.remove(&list).is_some().into()),
            Request::PushExpiring(_) => reply(1),
            Request::Increment | Request::Transact { .. } => {
                if let Request::Transact { change: Some((list, overwrite)), .. } = request {
                    match overwrite {
                        Overwrite::Put => self.keys.insert(list, Content::Text),
                        Overwrite::Delete => self.keys.remove(&list),
                    };
                }
                self.counter += 1;
                reply(self.counter)
            }
        })
    }

    /// Returns a copy of a list, or `None` if the key holds a string.
    fn list(&self, list: usize) -> Option<VecDeque<u64>> {
        match self.keys.get(&list) {
            Some(Content::List(elements)) => Some(elements.clone()),
            Some(Content::Text) => None,
            None => Some(VecDeque::new()),
        }
    }

    fn push(&mut self, list: usize, element: u64) -> Option<u64> {
        let mut elements = self.list(list)?;
        elements.push_back(element);
        let len = elements.len() as u64;
        self.keys.insert(list, Content::List(elements));
        Some(len)
    }

    fn pop(&mut self, list: usize) -> Option<Option<u64>> {
        let mut elements = self.list(list)?;
        let first = elements.pop_front();
        if elements.is_empty() {
            self.keys.remove(&list);
        } else {
            self.keys.insert(list, Content::List(elements));
        }
        Some(first)
    }
}

/// Returns the key of a list. All modelled keys have the same hash tag.
pub(super) fn list_key(list: usize) -> String {
    format!("{{a}}list-{list}")
}

/// Returns the events that took effect, in the order of `journal`. Fails unless that order is
/// consistent with real time, and each write took effect at most once and as its response reported.
pub(super) fn order_events<'e, R: Debug>(
    events: &'e [Event<R>],
    journal: &[u64],
    is_read: fn(&R) -> bool,
) -> Result<Vec<&'e Event<R>>, String> {
    let mut positions = BTreeMap::new();
    for (position, id) in journal.iter().enumerate() {
        if positions.insert(*id, position).is_some() {
            return Err(format!("request {id} took effect twice"));
        }
    }
    // Sort by the journal's length after the request. A write precedes the reads that saw it.
    let mut ordered = Vec::new();
    for event in events {
        let is_read = is_read(&event.request);
        let journal_len = match (&event.response, positions.get(&event.id)) {
            (Response::Replied { journal_len, .. }, _) if is_read => *journal_len,
            (Response::NoEffect | Response::Unknown, None) => continue,
            (Response::NoEffect, Some(_)) => return Err(format!("{event:?} took effect")),
            (_, None) => return Err(format!("{event:?} was lost")),
            (_, Some(position)) => position + 1,
        };
        ordered.push((journal_len, is_read, event));
    }
    ordered.sort_by_key(|(journal_len, is_read, event)| (*journal_len, *is_read, event.started));
    let mut latest_start = Moment::default();
    for &(expected_len, _, event) in &ordered {
        if !matches!(event.response, Response::Unknown) && event.ended < latest_start {
            return Err(format!("{event:?} is ordered after a request that started later"));
        }
        latest_start = latest_start.max(event.started);
        if let Response::Replied { journal_len, .. } = event.response
            && (journal_len != expected_len || expected_len > journal.len())
        {
            return Err(format!("{event:?} is at {expected_len} of {} writes", journal.len()));
        }
    }
    Ok(ordered.into_iter().map(|(_, _, event)| event).collect())
}

/// Checks that the events are linearizable in the order of `journal`.
pub(super) fn check_history(events: &[Event], journal: &[u64]) -> Result<(), String> {
    let mut model = Model::default();
    for event in order_events(events, journal, |request| matches!(request, Request::Read(_)))? {
        let expected = model.execute(event.id, event.request).unwrap_or(vec![ERROR.to_owned()]);
        if let Response::Replied { reply, .. } = &event.response
            && *reply != expected
        {
            return Err(format!("expected {expected:?} for {event:?}"));
        }
    }
    Ok(())
}
