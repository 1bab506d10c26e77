//! The entry point of the `resp` fuzz target.

use bytes::BytesMut;
use coterie_redis_engine::batch::{CommandArguments, Unit};
use coterie_redis_engine::table;
use coterie_redis_engine::testing::TestDatabase;

use crate::parser::{CommandParser, ProtocolError, memory_usage};

/// The command size limit. It is small, so that short inputs can exceed it.
const MAX_COMMAND_BYTES: usize = 2048;

/// Parses `data` as the input of a Redis connection, and executes its key commands in memory.
///
/// # Panics
///
/// Panics if a command exceeds the size limit, or if the result depends on how the input is split
/// into reads.
pub fn resp(data: &[u8]) {
    let parsed = parse_in_chunks(data, data.len().max(1));
    assert_eq!(parsed, parse_in_chunks(data, 3));
    let mut database = TestDatabase::default();
    // Small limits keep commands such as `SETRANGE` and `SRANDMEMBER` fast.
    database.shard.limits.max_value_bytes = MAX_COMMAND_BYTES;
    database.shard.limits.max_reply_bytes = 16 * MAX_COMMAND_BYTES;
    for arguments in parsed.iter().flatten() {
        assert!(memory_usage(arguments) <= MAX_COMMAND_BYTES);
        let Ok(command) = table::resolve(arguments) else { continue };
        assert!(command.key_arguments(arguments).count() < arguments.len());
        if command.is_allowed_in_scripts() {
            database.execute(vec![Unit::Command(arguments.clone())]);
        }
    }
}

/// Returns the commands in `data`, followed by the first error if there is one.
fn parse_in_chunks(
    data: &[u8],
    chunk_bytes: usize,
) -> Vec<Result<CommandArguments, ProtocolError>> {
    let mut parser = CommandParser::default();
    let mut buffer = BytesMut::new();
    let mut results = Vec::new();
    for chunk in data.chunks(chunk_bytes) {
        buffer.extend_from_slice(chunk);
        while let Some(result) = parser.parse(&mut buffer, MAX_COMMAND_BYTES).transpose() {
            let failed = result.is_err();
            results.push(result);
            if failed {
                return results;
            }
        }
    }
    results
}
