//! The entry point of the `resp` fuzz target.

use bytes::BytesMut;

use crate::arguments::{CommandArguments, CommandParser, ProtocolError, memory_usage};
use crate::table::{CommandHandler, find_and_check_arity};

/// The command size limit. It is small, so that short inputs can exceed it.
const MAX_COMMAND_BYTES: usize = 2048;
const NOW_MS: u64 = 1_800_000_000_000;

/// Parses `data` as the input of a Redis connection, and plans each command.
///
/// # Panics
///
/// Panics if a command exceeds the size limit, or if the result depends on how the input is split
/// into reads.
pub fn resp(data: &[u8]) {
    let parsed = parse_in_chunks(data, data.len().max(1));
    assert_eq!(parsed, parse_in_chunks(data, 3));
    for arguments in parsed.iter().flatten() {
        assert!(memory_usage(arguments) <= MAX_COMMAND_BYTES);
        let Ok(command) = find_and_check_arity(arguments) else { continue };
        command.item_count(arguments);
        if let CommandHandler::Node(plan) = command.handler {
            let _ = plan(arguments, NOW_MS);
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
