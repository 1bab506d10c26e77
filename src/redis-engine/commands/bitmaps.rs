//! The commands that treat a string as an array of bits.
//!
//! Bit 0 is the most significant bit of the first byte, and bits beyond the end read as 0. A string
//! is one row, so a command that changes any bit rewrites all of it.

use std::ops::{Range, RangeInclusive};

use coterie_core::cluster::access::Permission;

use crate::arguments::{parse_integer, to_key, to_upper};
use crate::command::Effect::Write;
use crate::command::{Argument, Command, CommandError, CommandResult, Context, KeySpec};
use crate::commands::strings::{padded_copy, read_string, update};
use crate::reply::RespValue;

pub(crate) const COMMANDS: &[Command] = &[
    Command::read("bitcount", -2, bitcount),
    Command::write("bitfield", -2, bitfield),
    Command::read("bitfield_ro", -2, bitfield_ro),
    Command::new("bitop", -4, Write, KeySpec::Range { first: 2, last: -1, step: 1 }, bitop),
    Command::read("bitpos", -3, bitpos),
    Command::read("getbit", 3, getbit),
    Command::write("setbit", 4, setbit),
];

/// Returns the index of the byte that holds the bit at `offset`.
fn byte_index(offset: u64) -> usize {
    (offset / 8) as usize
}

/// Returns the mask that selects the bit at `offset` within its byte.
fn bit_mask(offset: u64) -> u8 {
    0x80 >> (offset % 8)
}

fn is_set(bytes: &[u8], offset: u64) -> bool {
    bytes.get(byte_index(offset)).is_some_and(|byte| byte & bit_mask(offset) != 0)
}

/// Parses an offset in units of `unit_bits`, and returns it in bits. As in Redis, the result must
/// fit in 32 bits.
fn parse_offset(text: &[u8], unit_bits: u8) -> CommandResult<u64> {
    let offset = parse_integer(text).ok().and_then(|units| units.checked_mul(unit_bits.into()));
    let offset = offset.and_then(|offset| u32::try_from(offset).ok()).map(u64::from);
    offset.ok_or_else(|| CommandError::invalid("bit offset is not an integer or out of range"))
}

/// Applies `change` to the string at `key`, after extending it to at least `min_bits`. The string is
/// written only if it has changed.
fn modify(
    context: &mut Context<'_, '_>,
    key: &Argument,
    min_bits: u64,
    change: impl FnOnce(&mut [u8]) -> RespValue,
) -> CommandResult {
    let key = to_key(key);
    context.transaction.check_access(Permission::Write, &key)?;
    let current = read_string(context, &key)?;
    let mut bytes = padded_copy(context, current.as_ref(), min_bits.div_ceil(8) as usize)?;
    let reply = change(&mut bytes);
    if current.as_ref().is_none_or(|value| value.bytes != bytes) {
        update(context, &key, current.as_ref(), bytes)?;
    }
    Ok(reply)
}

fn getbit(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let offset = parse_offset(&arguments[2], 1)?;
    let value = read_string(context, &to_key(&arguments[1]))?.unwrap_or_default();
    Ok(RespValue::count(is_set(&value.bytes, offset)))
}

fn setbit(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let field = Field { offset: parse_offset(&arguments[2], 1)?, width: 1, is_signed: false };
    let Ok(bit @ (0 | 1)) = parse_integer(&arguments[3]) else {
        return Err(CommandError::invalid("bit is not an integer or out of range"));
    };
    let operation = FieldOperation { field, action: Action::Set(bit), overflow: Overflow::Wrap };
    modify(context, &arguments[1], field.bits().end, |bytes| operation.apply(bytes))
}

/// Parses the optional unit of a range, and returns its size in bits.
fn parse_unit_bits(unit: Option<&Argument>) -> CommandResult<i64> {
    match unit.map(|unit| to_upper(unit)).as_deref() {
        None | Some("BYTE") => Ok(8),
        Some("BIT") => Ok(1),
        Some(_) => Err(CommandError::Syntax),
    }
}

/// Returns the offsets of the bits from unit `first` to unit `last` inclusive. Negative positions
/// count from the end. Unlike in a list, a position before the start selects the first unit.
fn resolve_bits(bytes: &[u8], first: i64, last: i64, unit_bits: i64) -> Range<u64> {
    let units = bytes.len() as i64 * 8 / unit_bits;
    let from_start = |at: i64| if at < 0 { (at + units).max(0) } else { at };
    let start = from_start(first);
    let end = from_start(last).min(units - 1) + 1;
    if start < end { (start * unit_bits) as u64..(end * unit_bits) as u64 } else { 0..0 }
}

/// Splits a range of bits into a leading part, whole bytes and a trailing part.
fn split_at_bytes(bits: &Range<u64>) -> [Range<u64>; 3] {
    let aligned_start = bits.start.next_multiple_of(8).min(bits.end);
    let aligned_end = (bits.end - bits.end % 8).max(aligned_start);
    [bits.start..aligned_start, aligned_start..aligned_end, aligned_end..bits.end]
}

fn count_ones(bytes: &[u8], bits: &Range<u64>) -> usize {
    let [leading, aligned, trailing] = split_at_bytes(bits);
    let whole_bytes = &bytes[byte_index(aligned.start)..byte_index(aligned.end)];
    let in_whole_bytes: usize = whole_bytes.iter().map(|byte| byte.count_ones() as usize).sum();
    in_whole_bytes + leading.chain(trailing).filter(|offset| is_set(bytes, *offset)).count()
}

fn find_bit(bytes: &[u8], bits: &Range<u64>, wanted: bool) -> Option<u64> {
    let [leading, aligned, _] = split_at_bytes(bits);
    let whole_bytes = &bytes[byte_index(aligned.start)..byte_index(aligned.end)];
    let without_match = if wanted { 0 } else { u8::MAX };
    let skipped_bytes = whole_bytes.iter().take_while(|byte| **byte == without_match).count();
    let remaining = aligned.start + 8 * skipped_bytes as u64..bits.end;
    leading.chain(remaining).find(|offset| is_set(bytes, *offset) == wanted)
}

fn bitcount(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let Some(value) = read_string(context, &to_key(&arguments[1]))? else {
        return Ok(RespValue::Integer(0));
    };
    let [first, last] = match &arguments[2..] {
        [] => [0, -1],
        [first, last] | [first, last, _] => [parse_integer(first)?, parse_integer(last)?],
        _ => return Err(CommandError::Syntax),
    };
    if last < first && first < 0 {
        return Ok(RespValue::Integer(0));
    }
    let bits = resolve_bits(&value.bytes, first, last, parse_unit_bits(arguments.get(4))?);
    Ok(RespValue::count(count_ones(&value.bytes, &bits)))
}

fn bitpos(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    const NOT_FOUND: RespValue = RespValue::Integer(-1);

    let wanted = match parse_integer(&arguments[2])? {
        0 => false,
        1 => true,
        _ => return Err(CommandError::invalid("The bit argument must be 1 or 0.")),
    };
    let Some(value) = read_string(context, &to_key(&arguments[1]))? else {
        return Ok(if wanted { NOT_FOUND } else { RespValue::Integer(0) });
    };
    if arguments.len() > 6 {
        return Err(CommandError::Syntax);
    }
    let first = arguments.get(3).map_or(Ok(0), |first| parse_integer(first))?;
    let unit_bits = parse_unit_bits(arguments.get(5))?;
    let last = arguments.get(4).map(|last| parse_integer(last)).transpose()?;
    let bits = resolve_bits(&value.bytes, first, last.unwrap_or(-1), unit_bits);
    // A range without an explicit end includes the zeros that follow the string.
    let after_end = (!wanted && last.is_none() && !bits.is_empty()).then_some(bits.end);
    Ok(find_bit(&value.bytes, &bits, wanted).or(after_end).map_or(NOT_FOUND, RespValue::count))
}

/// The operator of `BITOP`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Operator {
    And,
    Or,
    Xor,
    Not,
}

impl Operator {
    /// Combines `operand` into `result`, which is at least as long.
    fn apply(self, result: &mut [u8], operand: &[u8]) {
        let (overlap, beyond_operand) = result.split_at_mut(operand.len());
        let pairs = overlap.iter_mut().zip(operand);
        match self {
            Operator::And => {
                pairs.for_each(|(byte, other)| *byte &= other);
                beyond_operand.fill(0);
            }
            Operator::Or => pairs.for_each(|(byte, other)| *byte |= other),
            Operator::Xor => pairs.for_each(|(byte, other)| *byte ^= other),
            Operator::Not => pairs.for_each(|(byte, other)| *byte = !other),
        }
    }
}

/// Executes `BITOP`. It holds one source at a time, so its memory does not grow with their number.
fn bitop(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let destination = to_key(&arguments[2]);
    let sources = &arguments[3..];
    let operator = match &*to_upper(&arguments[1]) {
        "AND" => Operator::And,
        "OR" => Operator::Or,
        "XOR" => Operator::Xor,
        "NOT" => Operator::Not,
        _ => return Err(CommandError::Syntax),
    };
    if operator == Operator::Not && sources.len() > 1 {
        return Err(CommandError::invalid("BITOP NOT must be called with a single source key."));
    }
    let mut result = Vec::new();
    for (position, source) in sources.iter().enumerate() {
        let operand = read_string(context, &to_key(source))?.unwrap_or_default().bytes;
        let growth = operand.len().saturating_sub(result.len());
        context.transaction.reserve_memory(growth)?;
        result.reserve_exact(growth);
        result.resize(result.len() + growth, 0);
        context.transaction.charge_work(result.len())?;
        match operator {
            Operator::And if position == 0 => result.copy_from_slice(&operand),
            _ => operator.apply(&mut result, &operand),
        }
    }
    let length = result.len();
    if result.is_empty() {
        context.transaction.delete(&destination)?;
    } else {
        update(context, &destination, None, result)?;
    }
    Ok(RespValue::count(length))
}

/// A big-endian integer at any bit offset. All of its values fit in an `i64`.
#[derive(Clone, Copy)]
struct Field {
    offset: u64,
    width: u8,
    is_signed: bool,
}

impl Field {
    /// Parses a type such as `u8`, and an offset in bits or, after `#`, in fields of that type.
    fn parse(type_name: &[u8], offset: &[u8]) -> CommandResult<Field> {
        let parsed = type_name.split_first().map(|(sign, width)| (*sign, parse_integer(width)));
        let Some((sign @ b'i', Ok(width @ 1..=64)) | (sign @ b'u', Ok(width @ 1..=63))) = parsed
        else {
            return Err(CommandError::invalid(
                "Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported \
                 but i64 is.",
            ));
        };
        let width = width as u8;
        let offset = match offset.strip_prefix(b"#") {
            Some(index) => parse_offset(index, width)?,
            None => parse_offset(offset, 1)?,
        };
        Ok(Field { offset, width, is_signed: sign == b'i' })
    }

    fn bits(self) -> Range<u64> {
        self.offset..self.offset + u64::from(self.width)
    }

    fn values(self) -> RangeInclusive<i128> {
        let count = 1_i128 << self.width;
        let min = if self.is_signed { -count / 2 } else { 0 };
        min..=min + count - 1
    }

    /// Returns the value of the field that has the same low bits as `number`.
    fn wrap(self, number: i128) -> i64 {
        let min = *self.values().start();
        (min + (number - min).rem_euclid(1 << self.width)) as i64
    }

    fn read(self, bytes: &[u8]) -> i64 {
        let bits = self.bits().map(|offset| i128::from(is_set(bytes, offset)));
        self.wrap(bits.fold(0, |number, bit| (number << 1) | bit))
    }

    /// Stores `number`. The field must be within `bytes`.
    fn write(self, bytes: &mut [u8], number: i64) {
        for (significance, offset) in self.bits().rev().enumerate() {
            let byte = &mut bytes[byte_index(offset)];
            if (number >> significance) & 1 == 1 {
                *byte |= bit_mask(offset);
            } else {
                *byte &= !bit_mask(offset);
            }
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Get,
    Set(i64),
    Increment(i64),
}

/// How a write handles a number that does not fit in its field.
#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

/// One subcommand of `BITFIELD`.
struct FieldOperation {
    field: Field,
    action: Action,
    overflow: Overflow,
}

impl FieldOperation {
    fn is_write(&self) -> bool {
        self.action != Action::Get
    }

    /// Executes the operation and returns its reply.
    fn apply(&self, bytes: &mut [u8]) -> RespValue {
        let field = self.field;
        let previous = field.read(bytes);
        let requested = match self.action {
            Action::Get => return RespValue::Integer(previous),
            Action::Set(number) if field.is_signed => i128::from(number),
            // As in Redis, a negative number overflows an unsigned field at the upper end.
            Action::Set(number) => i128::from(number as u64),
            Action::Increment(amount) => i128::from(previous) + i128::from(amount),
        };
        let values = field.values();
        let stored = match self.overflow {
            Overflow::Fail if !values.contains(&requested) => return RespValue::Null,
            Overflow::Fail | Overflow::Wrap => field.wrap(requested),
            Overflow::Saturate => requested.clamp(*values.start(), *values.end()) as i64,
        };
        field.write(bytes, stored);
        RespValue::Integer(if matches!(self.action, Action::Set(_)) { previous } else { stored })
    }
}

/// Parses the subcommands of `BITFIELD`, and reserves memory for them and their replies.
fn parse_operations(
    context: &Context<'_, '_>,
    mut arguments: &[Argument],
) -> CommandResult<Vec<FieldOperation>> {
    let max_count = arguments.len() / 3;
    let bytes_per_operation = size_of::<FieldOperation>() + size_of::<RespValue>();
    context.transaction.reserve_memory(max_count * bytes_per_operation)?;
    let mut operations = Vec::with_capacity(max_count);
    let mut overflow = Overflow::Wrap;
    while let Some((name, parameters)) = arguments.split_first() {
        arguments = match (&*to_upper(name), parameters) {
            ("OVERFLOW", [mode, rest @ ..]) => {
                overflow = match &*to_upper(mode) {
                    "WRAP" => Overflow::Wrap,
                    "SAT" => Overflow::Saturate,
                    "FAIL" => Overflow::Fail,
                    _ => return Err(CommandError::invalid("Invalid OVERFLOW type specified")),
                };
                rest
            }
            ("GET", [type_name, offset, rest @ ..]) => {
                let field = Field::parse(type_name, offset)?;
                operations.push(FieldOperation { field, action: Action::Get, overflow });
                rest
            }
            (name @ ("SET" | "INCRBY"), [type_name, offset, number, rest @ ..]) => {
                let field = Field::parse(type_name, offset)?;
                let number = parse_integer(number)?;
                let action =
                    if name == "SET" { Action::Set(number) } else { Action::Increment(number) };
                operations.push(FieldOperation { field, action, overflow });
                rest
            }
            _ => return Err(CommandError::Syntax),
        };
    }
    Ok(operations)
}

fn read_fields(
    context: &Context<'_, '_>,
    key: &Argument,
    operations: &[FieldOperation],
) -> CommandResult {
    let value = read_string(context, &to_key(key))?.unwrap_or_default();
    let numbers = operations.iter().map(|operation| operation.field.read(&value.bytes));
    Ok(RespValue::Array(numbers.map(RespValue::Integer).collect()))
}

fn bitfield(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let operations = parse_operations(context, &arguments[2..])?;
    let writes = operations.iter().filter(|operation| operation.is_write());
    let Some(min_bits) = writes.map(|write| write.field.bits().end).max() else {
        return read_fields(context, &arguments[1], &operations);
    };
    modify(context, &arguments[1], min_bits, |bytes| {
        RespValue::Array(operations.iter().map(|operation| operation.apply(bytes)).collect())
    })
}

fn bitfield_ro(context: &mut Context<'_, '_>, arguments: &[Argument]) -> CommandResult {
    let operations = parse_operations(context, &arguments[2..])?;
    if operations.iter().any(FieldOperation::is_write) {
        return Err(CommandError::invalid("BITFIELD_RO only supports the GET subcommand"));
    }
    read_fields(context, &arguments[1], &operations)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::Unit;
    use crate::testing::{TestDatabase, parse_command};

    #[test]
    fn counts_and_searches_match_a_scan_of_single_bits() {
        let bytes = [0x00, 0x00, 0x5a, 0xff, 0xff, 0x01];
        for bits in (0..=48).flat_map(|end| (0..=end).map(move |start| start..end)) {
            let offsets_of = |bit| bits.clone().filter(move |at| is_set(&bytes, *at) == bit);
            assert_eq!(count_ones(&bytes, &bits), offsets_of(true).count(), "{bits:?}");
            for bit in [false, true] {
                assert_eq!(find_bit(&bytes, &bits, bit), offsets_of(bit).next(), "{bits:?}");
            }
        }
    }

    #[test]
    fn fields_wrap_saturate_or_fail() {
        let mut database = TestDatabase::default();
        database.check("BITFIELD k SET i5 6 15 INCRBY i5 6 1 GET u5 6", "[0, -16, 16]");
        database.check("BITFIELD k OVERFLOW SAT INCRBY u16 #1 70000", "[65535]");
        database.check("BITFIELD k OVERFLOW FAIL INCRBY u16 #1 1 GET i16 16", "[nil, -1]");
        database.check("BITFIELD k SET i64 33 9223372036854775807", "[0]");
        database.check("BITFIELD k INCRBY i64 33 1", "[-9223372036854775808]");
    }

    #[test]
    fn only_bitop_replaces_the_ttl() {
        let mut database = TestDatabase::default();
        database.check("SETEX k 10 a", "OK");
        database.check("SETBIT k 6 1", "0");
        database.check("BITFIELD k SET u8 8 100", "[0]");
        database.check("TTL k", "10");
        database.check("BITOP OR k k absent", "2");
        database.check("GET k", "cd");
        database.check("TTL k", "-1");
    }

    #[test]
    fn value_limit_applies_only_to_writes() {
        let mut database = TestDatabase::default();
        database.shard.limits.max_value_bytes = 20;
        database.check("SETBIT k 159 1", "0");
        database.check("SETBIT k 160 1", "!ERR value has 21 bytes");
        database.check("BITFIELD k SET u1 0 1 SET i64 4294967295 1", "!ERR value has");
        database.check("BITFIELD k GET u1 0 GET i64 4294967295", "[0, 0]");
    }

    #[test]
    fn unchanged_bit_still_needs_both_permissions() {
        for permission in [Permission::Read, Permission::Write] {
            let mut database = TestDatabase::default();
            database.check("SETBIT k 0 1", "0");
            database.shard.denied.insert((permission, "k".into()));
            database.check("SETBIT k 0 1", "!NOPERM");
        }
    }

    #[test]
    fn script_does_not_keep_every_version_of_a_bitmap() {
        let mut database = TestDatabase::default();
        database.script_limits.max_memory_bytes = 8 << 20;
        database.script_limits.max_time_ms = 100_000;
        let set_bits = "for i = 1, 200 do redis.call('setbit', 'k', 1000000 - i, 1) end";
        assert_eq!(database.run_arguments(&["EVAL", set_bits, "0"]), RespValue::Null);
        database.check("BITCOUNT k", "200");
    }

    #[test]
    fn failed_transaction_restores_a_bitmap_that_it_rewrote_often() {
        let mut database = TestDatabase::default();
        let setbit = |offset: u32| parse_command(&format!("SETBIT k {offset} 1"));
        let commands = (0..50).chain([u32::MAX]).map(setbit).collect();
        let failing = Unit::Transaction { watched: Vec::new(), commands };
        let replies = database.execute(vec![Unit::Command(setbit(1_000_000)), failing]).replies;
        assert!(replies[1].error_text().is_some());
        database.check("BITCOUNT k", "1");
    }
}
