//! The binary encoding of batches and their replies.
//!
//! Both start with a format version. Numbers are little-endian, and lists and byte strings are
//! preceded by their length as a `u32`.

use bytes::{Buf, BufMut, Bytes};
use coterie_core::types::{Key, Revision};

use crate::batch::{Batch, BatchReply, CommandArguments, Unit, WatchedKey};
use crate::command::{Argument, Blocked, Publication, ScriptLimits};
use crate::reply::RespValue;

const FORMAT_VERSION: u8 = 1;

/// The maximum nesting of a reply, which bounds the recursion of the decoder.
pub(crate) const MAX_REPLY_DEPTH: usize = 128;

impl Batch {
    /// Encodes the batch as the input of a call.
    pub fn encode(&self) -> Bytes {
        Batch::encode_units(&self.units, self.script_limits)
    }

    /// Encodes a batch of borrowed units, which the sender needs again if the leader stops early.
    pub fn encode_units(units: &[Unit], script_limits: Option<ScriptLimits>) -> Bytes {
        let mut out = Vec::with_capacity(32 + units.iter().map(Unit::size_bytes).sum::<usize>());
        out.put_u8(FORMAT_VERSION);
        put_option(&mut out, script_limits, |out, limits| {
            out.put_u64_le(limits.max_time_ms);
            out.put_u64_le(limits.max_memory_bytes);
        });
        put_list(&mut out, units, put_unit);
        out.into()
    }

    /// Decodes a batch. Returns `None` if it is malformed or has an unknown version.
    pub fn decode(mut input: Bytes) -> Option<Batch> {
        let input = &mut input;
        (input.try_get_u8().ok()? == FORMAT_VERSION).then_some(())?;
        let script_limits = get_option(input, |input| {
            let max_time_ms = input.try_get_u64_le().ok()?;
            Some(ScriptLimits { max_time_ms, max_memory_bytes: input.try_get_u64_le().ok()? })
        })?;
        let units = get_list(input, get_unit)?;
        input.is_empty().then_some(Batch { units, script_limits })
    }
}

impl BatchReply {
    /// Encodes the reply as the output of a call.
    pub fn encode(&self) -> Bytes {
        let mut out =
            Vec::with_capacity(16 + self.replies.iter().map(RespValue::size_bytes).sum::<usize>());
        out.put_u8(FORMAT_VERSION);
        put_list(&mut out, &self.replies, put_reply);
        put_option(&mut out, self.blocked.as_ref(), |out, blocked| {
            put_list(out, &blocked.keys, |out, key| put_bytes(out, key.as_bytes()));
            put_option(out, blocked.timeout_ms, Vec::put_u64_le);
        });
        put_list(&mut out, &self.publications, |out, publication| {
            put_bytes(out, &publication.channel);
            put_bytes(out, &publication.message);
        });
        out.into()
    }

    /// Decodes a reply. Returns `None` if it is malformed or has an unknown version.
    pub fn decode(mut input: Bytes) -> Option<BatchReply> {
        let input = &mut input;
        (input.try_get_u8().ok()? == FORMAT_VERSION).then_some(())?;
        let replies = get_list(input, |input| get_reply(input, 0))?;
        let blocked = get_option(input, |input| {
            let keys = get_list(input, |input| get_bytes(input).map(Key::from))?;
            let timeout_ms = get_option(input, |input| input.try_get_u64_le().ok())?;
            Some(Blocked { keys, timeout_ms })
        })?;
        let publications = get_list(input, |input| {
            Some(Publication { channel: get_bytes(input)?, message: get_bytes(input)? })
        })?;
        input.is_empty().then_some(BatchReply { replies, blocked, publications })
    }
}

fn put_unit(out: &mut Vec<u8>, unit: &Unit) {
    match unit {
        Unit::Command(arguments) => {
            out.put_u8(0);
            put_command(out, arguments);
        }
        Unit::Transaction { watched, commands } => {
            out.put_u8(1);
            put_list(out, watched, |out, watched| {
                put_bytes(out, watched.key.as_bytes());
                out.put_u8(watched.existed.into());
                out.put_u64_le(watched.revision.0);
            });
            put_list(out, commands, put_command);
        }
    }
}

fn get_unit(input: &mut Bytes) -> Option<Unit> {
    match input.try_get_u8().ok()? {
        0 => get_command(input).map(Unit::Command),
        1 => {
            let watched = get_list(input, |input| {
                Some(WatchedKey {
                    key: get_bytes(input)?.into(),
                    existed: input.try_get_u8().ok()? != 0,
                    revision: Revision(input.try_get_u64_le().ok()?),
                })
            })?;
            Some(Unit::Transaction { watched, commands: get_list(input, get_command)? })
        }
        _ => None,
    }
}

fn put_command(out: &mut Vec<u8>, arguments: &CommandArguments) {
    put_list(out, arguments, |out, argument| put_bytes(out, argument));
}

fn get_command(input: &mut Bytes) -> Option<CommandArguments> {
    get_list(input, |input| Some(Argument::new(&get_bytes(input)?)))
}

/// Encodes a reply. Its tag is the RESP3 type marker where there is one.
fn put_reply(out: &mut Vec<u8>, reply: &RespValue) {
    let put_text = |out: &mut Vec<u8>, tag, text: &[u8]| {
        out.put_u8(tag);
        put_bytes(out, text);
    };
    let put_values = |out: &mut Vec<u8>, tag, values: &[RespValue]| {
        out.put_u8(tag);
        put_list(out, values, put_reply);
    };
    match reply {
        RespValue::Simple(text) => put_text(out, b'+', text.as_bytes()),
        RespValue::Error(text) => put_text(out, b'-', text.as_bytes()),
        RespValue::Bulk(bytes) => put_text(out, b'$', bytes),
        RespValue::Integer(number) => {
            out.put_u8(b':');
            out.put_i64_le(*number);
        }
        RespValue::Double(number) => {
            out.put_u8(b',');
            out.put_f64_le(*number);
        }
        RespValue::Boolean(flag) => out.put_u8(if *flag { b't' } else { b'f' }),
        RespValue::Null => out.put_u8(b'_'),
        RespValue::NullArray => out.put_u8(b'n'),
        RespValue::Array(values) => put_values(out, b'*', values),
        RespValue::Set(values) => put_values(out, b'~', values),
        RespValue::Map(values) => put_values(out, b'%', values),
        RespValue::Pairs(values) => put_values(out, b'p', values),
        RespValue::Push(values) => put_values(out, b'>', values),
    }
}

fn get_reply(input: &mut Bytes, depth: usize) -> Option<RespValue> {
    let get_text = |input: &mut Bytes| String::from_utf8(get_bytes(input)?.into()).ok();
    let get_values = |input: &mut Bytes| {
        // The reply to `EXEC` adds one level.
        (depth <= MAX_REPLY_DEPTH).then(|| get_list(input, |input| get_reply(input, depth + 1)))?
    };
    Some(match input.try_get_u8().ok()? {
        b'+' => RespValue::Simple(get_text(input)?.into()),
        b'-' => RespValue::Error(get_text(input)?),
        b'$' => RespValue::Bulk(get_bytes(input)?),
        b':' => RespValue::Integer(input.try_get_i64_le().ok()?),
        b',' => RespValue::Double(input.try_get_f64_le().ok()?),
        b't' => RespValue::Boolean(true),
        b'f' => RespValue::Boolean(false),
        b'_' => RespValue::Null,
        b'n' => RespValue::NullArray,
        b'*' => RespValue::Array(get_values(input)?),
        b'~' => RespValue::Set(get_values(input)?),
        b'%' => RespValue::Map(get_values(input)?),
        b'p' => RespValue::Pairs(get_values(input)?),
        b'>' => RespValue::Push(get_values(input)?),
        _ => return None,
    })
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u32_le(bytes.len() as u32);
    out.put_slice(bytes);
}

fn get_bytes(input: &mut Bytes) -> Option<Bytes> {
    let len = input.try_get_u32_le().ok()? as usize;
    (len <= input.len()).then(|| input.split_to(len))
}

fn put_list<T>(out: &mut Vec<u8>, items: &[T], put_item: impl Fn(&mut Vec<u8>, &T)) {
    out.put_u32_le(items.len() as u32);
    items.iter().for_each(|item| put_item(out, item));
}

/// Decodes a list. Memory is allocated only for items that are present, whatever the length says.
fn get_list<T, List: FromIterator<T>>(
    input: &mut Bytes,
    mut get_item: impl FnMut(&mut Bytes) -> Option<T>,
) -> Option<List> {
    let len = input.try_get_u32_le().ok()?;
    (0..len).map(|_| get_item(input)).collect()
}

fn put_option<T>(out: &mut Vec<u8>, item: Option<T>, put_item: impl FnOnce(&mut Vec<u8>, T)) {
    out.put_u8(item.is_some().into());
    if let Some(item) = item {
        put_item(out, item);
    }
}

/// Decodes an optional item. The outer `None` means that the input is malformed.
fn get_option<T>(
    input: &mut Bytes,
    get_item: impl FnOnce(&mut Bytes) -> Option<T>,
) -> Option<Option<T>> {
    match input.try_get_u8().ok()? {
        0 => Some(None),
        1 => get_item(input).map(Some),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::types::tampering::any_tampered_copy;
    use proptest::prelude::*;

    use super::*;

    fn example_batch() -> Batch {
        let command =
            CommandArguments::from_iter([&b"GET"[..], b"", &[0xff; 40]].map(Argument::new));
        let watched = vec![WatchedKey { key: "k".into(), existed: true, revision: Revision(7) }];
        let transaction = Unit::Transaction { watched, commands: vec![command.clone()] };
        let units = vec![Unit::Command(command), transaction];
        Batch { units, script_limits: Some(ScriptLimits::default()) }
    }

    fn example_reply() -> BatchReply {
        let values = vec![RespValue::Integer(-1), RespValue::bulk("a")];
        let replies = vec![
            RespValue::simple("OK"),
            RespValue::error("ERR no"),
            RespValue::Double(0.5),
            RespValue::Boolean(true),
            RespValue::Boolean(false),
            RespValue::Null,
            RespValue::NullArray,
            RespValue::Array(vec![RespValue::Map(values.clone())]),
            RespValue::Set(values.clone()),
            RespValue::Pairs(values.clone()),
            RespValue::Push(values),
        ];
        let blocked = Some(Blocked { keys: vec!["k".into()], timeout_ms: Some(5) });
        let publications = vec![Publication { channel: "c".into(), message: "m".into() }];
        BatchReply { replies, blocked, publications }
    }

    #[test]
    fn batches_and_replies_round_trip() {
        assert_eq!(Batch::decode(example_batch().encode()), Some(example_batch()));
        assert_eq!(BatchReply::decode(example_reply().encode()), Some(example_reply()));
    }

    #[test]
    fn truncated_input_is_rejected() {
        let batch = example_batch().encode();
        assert!((0..batch.len()).all(|len| Batch::decode(batch.slice(..len)).is_none()));
        let reply = example_reply().encode();
        assert!((0..reply.len()).all(|len| BatchReply::decode(reply.slice(..len)).is_none()));
    }

    #[test]
    fn nesting_of_replies_is_limited() {
        let decodes = |depth| {
            let nested = (0..depth).fold(RespValue::Null, |inner, _| RespValue::Array(vec![inner]));
            let reply = BatchReply { replies: vec![nested], ..BatchReply::default() };
            BatchReply::decode(reply.encode()).is_some()
        };
        assert!(decodes(MAX_REPLY_DEPTH + 1) && !decodes(MAX_REPLY_DEPTH + 2));
    }

    proptest! {
        #[test]
        fn corrupt_input_never_panics(
            batch in any_tampered_copy(example_batch().encode().to_vec()),
            reply in any_tampered_copy(example_reply().encode().to_vec()),
        ) {
            let _decoded = (Batch::decode(batch.into()), BatchReply::decode(reply.into()));
        }
    }
}
