//! Estimates of the bytes that a message costs in memory and on the wire: cheaper than encoding it.

use crate::protocol::message::{
    Answer, Ask, Holding, ListPage, ListRange, Message, Question, Told,
};
use crate::protocol::raft::entry::Entry;
use crate::protocol::raft::message::Body;
use crate::protocol::version::dvv::Context;
use crate::protocol::watch::{WatchEntry, WatchPage};
use crate::types::{self, Key, Record, Row};

/// The estimated cost of every message besides its keys and values.
const MESSAGE_OVERHEAD_BYTES: usize = 64;

pub(crate) fn cost_bytes(message: &Message) -> usize {
    let payload = match message {
        Message::Write(write) => write.row.cost_bytes(),
        Message::Mint(mint) => {
            let context = mint.context.as_ref().map_or(0, Context::size_bytes);
            mint.key.0.len() + mint.change.size_bytes() + context
        }
        Message::MintReply(reply) => reply.outcome.as_ref().map_or(0, Record::value_len),
        Message::Read(read) => read.key.0.len(),
        Message::ReadReply(reply) => match reply.outcome.as_ref().map(|found| &found.holding) {
            Ok(Some(Holding::Record(record))) => record.value_len(),
            _ => 0,
        },
        Message::ScanReply(reply) => reply.outcome.as_ref().map_or(0, |page| of_rows(&page.rows)),
        Message::TreeAsk(ask) => of_question(&ask.question),
        Message::TreeReply(reply) => reply.outcome.as_ref().map_or(0, of_answer),
        Message::List(list) => of_range(&list.range),
        Message::ListReply(reply) => reply.outcome.as_ref().map_or(0, of_page),
        Message::Group(group) => match &group.message.body {
            Body::Append(append) => append.entries.iter().map(Entry::cost_bytes).sum(),
            _ => 0,
        },
        Message::Forward(forward) => match &forward.ask {
            Ask::Propose(command) => command.len(),
            Ask::Read { key, .. } => key.0.len(),
            Ask::List { range, .. } => of_range(range),
            Ask::Watch(ask) => ask.watched.selection.bytes().len(),
        },
        Message::ForwardReply(reply) => reply.outcome.as_ref().map_or(0, of_told),
        Message::Snapshot(chunk) => chunk.rows.iter().map(Row::cost_bytes).sum(),
        Message::Chore(chore)
        | Message::ChoreReply(chore)
        | Message::Report(chore)
        | Message::ReportReply(chore) => chore.body.len(),
        Message::Time(_)
        | Message::WriteReply(_)
        | Message::Scan(_)
        | Message::SnapshotReply(_) => 0,
    };
    MESSAGE_OVERHEAD_BYTES + payload
}

fn of_rows(rows: &[(Key, Record)]) -> usize {
    rows.iter().map(|(key, record)| types::cost_bytes(key, record)).sum()
}

fn of_range(range: &ListRange) -> usize {
    range.prefix.len() + range.after.as_ref().map_or(0, |after| after.0.len())
}

fn of_page(page: &ListPage) -> usize {
    of_rows(&page.rows) + page.reached.as_ref().map_or(0, |reached| reached.0.len())
}

fn of_question(question: &Question) -> usize {
    match question {
        Question::Root | Question::Branches => 0,
        Question::Buckets(branches) => branches.len(),
        Question::Rows { buckets, after } => {
            2 * buckets.len() + after.as_ref().map_or(0, |key| key.0.len())
        }
    }
}

fn of_answer(answer: &Answer) -> usize {
    match answer {
        Answer::Hashes(hashes) => size_of_val(&hashes[..]),
        Answer::Rows(list) => {
            list.rows.iter().map(|(key, _)| key.0.len() + MESSAGE_OVERHEAD_BYTES).sum()
        }
    }
}

fn of_told(told: &Told) -> usize {
    match told {
        Told::Proposed(answer) => answer.len(),
        Told::Listed { page, .. } => of_page(page),
        Told::Watched(WatchPage::Changed { entries, .. }) => {
            entries.iter().map(WatchEntry::cost_bytes).sum()
        }
        Told::Watched(WatchPage::Gone { .. }) => 0,
        Told::Read { record, .. } => record.as_ref().map_or(0, Record::value_len),
    }
}
