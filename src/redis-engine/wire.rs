//! The binary encoding of batches and their replies.

use bytes::Bytes;
use coterie_core::codec::{
    Codec, DecodeError, Format, MAX_DEPTH, Reader, Writer, codec_enum, codec_structs,
};

use crate::batch::{Batch, BatchReply, Unit, WatchedKey};
use crate::command::{Blocked, Publication, ScriptLimits};
use crate::reply::{ErrorReply, RespValue};
use crate::report::{CommandReport, Failure, UnitReport};

const BATCH_FORMAT: Format = Format { name: "a batch of Redis commands", version: 1 };
const REPLY_FORMAT: Format = Format { name: "the reply to a batch", version: 1 };

/// The maximum nesting of a command's reply. The batch and the reply to `EXEC` each add one level.
pub(crate) const MAX_REPLY_DEPTH: usize = MAX_DEPTH - 2;

/// The maximum number of arguments in a plain batch. It bounds the time to inspect a batch.
const MAX_PLAIN_ARGUMENTS: usize = 1024;

/// Returns the oldest format that can encode a batch.
fn batch_format(max_reply_bytes: Option<usize>) -> Format {
    max_reply_bytes.map_or(BATCH_FORMAT, |_| BATCH_FORMAT.at(Batch::REPLY_LIMIT_VERSION.0))
}

impl Batch {
    /// Encodes the batch as the input of a call.
    pub fn encode(&self) -> Bytes {
        batch_format(self.max_reply_bytes).encode(self)
    }

    /// Encodes a batch of borrowed units, which the sender needs again if the leader stops early.
    pub fn encode_units(
        units: &[Unit],
        script_limits: Option<ScriptLimits>,
        is_audited: bool,
        default_ttl_ms: Option<u64>,
        max_reply_bytes: Option<usize>,
    ) -> Bytes {
        batch_format(max_reply_bytes).encode_with(&|writer| {
            script_limits.write(writer);
            is_audited.write(writer);
            default_ttl_ms.write(writer);
            writer.write_list(units);
            if max_reply_bytes.is_some() {
                max_reply_bytes.write(writer);
            }
        })
    }

    /// Decodes a batch. Returns `None` if it is malformed or has an unknown version.
    pub fn decode(input: Bytes) -> Option<Batch> {
        BATCH_FORMAT.decode(Reader::sharing(&input)).ok()
    }

    /// Counts the arguments of an encoded batch without allocating. Returns `None` if the batch is
    /// long, or has a transaction or an excluded command.
    /// `is_excluded` receives the name of each command.
    pub(crate) fn count_plain_arguments(
        input: &[u8],
        is_excluded: fn(&[u8]) -> bool,
    ) -> Result<Option<usize>, DecodeError> {
        let field = BATCH_FORMAT.name;
        let mut reader = Reader::new(input);
        BATCH_FORMAT.read_version(&mut reader)?;
        let _script_limits = Option::<ScriptLimits>::read(&mut reader, field)?;
        let _is_audited = bool::read(&mut reader, field)?;
        let _default_ttl_ms = Option::<u64>::read(&mut reader, field)?;
        let mut argument_count: usize = 0;
        for _ in 0..reader.read_length(field)? {
            // The tag of `Unit::Command` is 0.
            if reader.read_byte(field)? != 0 {
                return Ok(None);
            }
            let length = reader.read_length(field)?;
            argument_count = argument_count.saturating_add(length.max(1));
            if argument_count > MAX_PLAIN_ARGUMENTS || is_excluded(reader.read_slice(field)?) {
                return Ok(None);
            }
            for _ in 1..length {
                reader.read_slice(field)?;
            }
        }
        Ok(Some(argument_count))
    }
}

impl BatchReply {
    /// Encodes the reply as the output of a call.
    pub fn encode(&self) -> Bytes {
        REPLY_FORMAT.encode(self)
    }

    /// Decodes a reply. Returns `None` if it is malformed or has an unknown version.
    pub fn decode(input: Bytes) -> Option<BatchReply> {
        REPLY_FORMAT.decode(Reader::sharing(&input)).ok()
    }
}

codec_structs! {
    Batch { script_limits, is_audited, default_ttl_ms, units, max_reply_bytes since 2 }
    ScriptLimits { max_time_ms, max_memory_bytes }
    WatchedKey { key, existed, revision }

    BatchReply { replies, blocked, publications, reports, lookups }
    UnitReport { position, failure, commands }
    CommandReport { position, failure, accesses }
    Blocked { keys, timeout_ms, replacements }
    Publication { channel, message }
}

codec_enum! { Unit {
    0 => (Unit::Command(arguments)) arguments;
    1 => (Unit::Transaction { watched, commands }) watched, commands;
} }

codec_enum! { Failure {
    0 => (Failure::Denied(key)) key;
    1 => (Failure::WrongValue);
    2 => (Failure::TooLarge);
    3 => (Failure::DiskFull);
    4 => (Failure::Discarded);
    5 => (Failure::AfterWrites);
    6 => (Failure::Other);
    7 => (Failure::QuotaExceeded);
    8 => (Failure::NoReplyMemory(bytes)) bytes;
    9 => (Failure::ReadOnly);
} }

impl Codec for ErrorReply {
    fn write(&self, writer: &mut Writer<'_>) {
        self.text.write(writer);
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        Ok(ErrorReply { text: String::read(reader, field)?, cause: None })
    }
}

// Variants that have a RESP3 type marker use it as their tag.
codec_enum! { RespValue {
    b'+' => (RespValue::Simple(text)) text;
    b'-' => (RespValue::Error(text)) text;
    b'$' => (RespValue::Bulk(bytes)) bytes;
    b':' => (RespValue::Integer(number)) number;
    b',' => (RespValue::Double(number)) number;
    b'#' => (RespValue::Boolean(flag)) flag;
    b'_' => (RespValue::Null);
    b'n' => (RespValue::NullArray);
    b'*' => (RespValue::Array(values)) values;
    b'~' => (RespValue::Set(values)) values;
    b'%' => (RespValue::Map(values)) values;
    b'p' => (RespValue::Pairs(values)) values;
    b'm' => (RespValue::NestedMap(values)) values;
    b'>' => (RespValue::Push(values)) values;
} }

#[cfg(test)]
mod tests {
    use coterie_core::collection::store::transaction::KeyLookups;
    use coterie_core::types::tampering::any_tampered_copy;
    use coterie_core::types::{Key, Revision};
    use proptest::prelude::*;

    use super::*;
    use crate::batch::CommandArguments;
    use crate::command::Argument;

    fn example_batch() -> Batch {
        let command =
            CommandArguments::from_iter([&b"GET"[..], b"", &[0xff; 40]].map(Argument::new));
        let watched = vec![WatchedKey { key: "k".into(), existed: true, revision: Revision(7) }];
        let transaction = Unit::Transaction { watched, commands: vec![command.clone()] };
        let units = vec![Unit::Command(command), transaction];
        Batch {
            units,
            script_limits: Some(ScriptLimits::default()),
            is_audited: true,
            default_ttl_ms: Some(5),
            max_reply_bytes: Some(9),
        }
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
            RespValue::NestedMap(values.clone()),
            RespValue::Push(values),
        ];
        let blocked = Some(Blocked {
            keys: vec![Key::from("k").into()],
            timeout_ms: Some(5),
            replacements: vec![(3, Argument::new(b"1-1"))],
        });
        let publications = vec![Publication { channel: "c".into(), message: "m".into() }];
        let mut denied = CommandReport { position: 1, ..CommandReport::default() };
        denied.failure = Some(Failure::Denied("k".into()));
        denied.accesses.read.insert("r".into());
        let failure = Some(Failure::Discarded);
        let reports = vec![UnitReport { position: 2, failure, commands: vec![denied] }];
        BatchReply { replies, blocked, publications, reports, lookups: KeyLookups::single(true) }
    }

    #[test]
    fn batches_and_replies_round_trip() {
        assert_eq!(Batch::decode(example_batch().encode()), Some(example_batch()));
        assert_eq!(BatchReply::decode(example_reply().encode()), Some(example_reply()));
    }

    #[test]
    fn borrowed_units_are_encoded_like_a_batch() {
        for (max_reply_bytes, version) in [(None, 1), (Some(9), 2)] {
            let batch = Batch { max_reply_bytes, ..example_batch() };
            let limits = batch.script_limits;
            let input = Batch::encode_units(&batch.units, limits, true, Some(5), max_reply_bytes);
            assert_eq!(input, batch.encode());
            assert_eq!(input[0], version);
        }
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
