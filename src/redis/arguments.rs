//! Incremental parser for RESP commands, which are arrays of bulk strings.
//!
//! The client may split a command into any number of chunks. Each argument is consumed as soon as
//! it is complete, so it is never parsed again. Memory is allocated only for data that has arrived,
//! never for a length that the client has merely declared. Nested arrays are rejected, because
//! commands never need them.

use bytes::{Buf, Bytes, BytesMut};
use coterie_core::types::SmallBytes;
use smallvec::SmallVec;

/// A command name or an argument. Names, options and most keys are short enough to be stored
/// inline.
pub(crate) type Argument = SmallBytes;

/// A command name followed by its arguments. `GET key` and `SET key value` are stored inline.
pub(crate) type CommandArguments = SmallVec<[Argument; 3]>;

/// Converts an argument to a value that can be stored or returned. A long argument is not copied.
pub(crate) fn to_value(argument: &Argument) -> Bytes {
    Bytes::from_owner(argument.clone())
}

/// Maximum size of a length line such as `$5\r\n`.
const MAX_LINE_BYTES: usize = 32;

/// Memory that each argument uses in addition to its bytes. It is estimated at twice the size of
/// an [`Argument`]: once for the handle and once for the allocator's overhead.
const ARGUMENT_OVERHEAD_BYTES: usize = 2 * size_of::<Argument>();

/// Returns the memory that `arguments` use.
pub(crate) fn memory_usage(arguments: &[Argument]) -> usize {
    arguments.iter().map(|argument| argument.len() + ARGUMENT_OVERHEAD_BYTES).sum()
}

/// An error in the RESP input from a client. After such an error, the rest of the connection's
/// input cannot be parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ProtocolError {
    #[error("Protocol error: expected '{expected}', got '{}'", got.escape_ascii())]
    UnexpectedMarker { expected: char, got: u8 },
    #[error(
        "Protocol error: invalid length; expected an integer within range and CRLF after '*' or \
         '$'"
    )]
    InvalidLength,
    #[error(
        "Protocol error: command exceeds {max} bytes, counting {ARGUMENT_OVERHEAD_BYTES} bytes of \
         overhead per argument"
    )]
    TooLarge { max: usize },
}

/// Parser state: the part of a command that has been received so far.
#[derive(Debug, Default)]
pub(crate) struct CommandParser {
    arguments: CommandArguments,
    /// Number of arguments still to be received.
    remaining: usize,
    /// Memory used by `arguments`.
    bytes: usize,
    /// Number of bytes of a discarded argument that are still to be received.
    bytes_to_discard: usize,
}

impl CommandParser {
    /// Returns whether a command has been partially received.
    pub(crate) fn has_partial_command(&self) -> bool {
        self.remaining > 0
    }

    /// Returns the memory used by the partial command.
    pub(crate) fn partial_command_bytes(&self) -> usize {
        self.bytes
    }

    /// Drops the partial command, and consumes the rest of it from `buffer` without storing it.
    /// Returns whether the end of the command was reached. If not, call this again with more input.
    ///
    /// # Errors
    /// Returns [`ProtocolError`] for invalid input.
    pub(crate) fn discard_command(&mut self, buffer: &mut BytesMut) -> Result<bool, ProtocolError> {
        self.arguments = CommandArguments::new();
        self.bytes = 0;
        loop {
            let available = self.bytes_to_discard.min(buffer.len());
            buffer.advance(available);
            self.bytes_to_discard -= available;
            if self.bytes_to_discard > 0 || self.remaining == 0 {
                return Ok(self.bytes_to_discard == 0);
            }
            let Some((bytes, start)) = parse_length_line(buffer, b'$')? else { return Ok(false) };
            let bytes = usize::try_from(bytes).map_err(|_| ProtocolError::InvalidLength)?;
            self.bytes_to_discard = bytes.saturating_add(start + "\r\n".len());
            self.remaining -= 1;
        }
    }

    /// Consumes input from `buffer` and returns the next command, or `None` if more input is
    /// needed.
    ///
    /// # Errors
    /// Returns [`ProtocolError`] for invalid input. The invalid input stays in `buffer`, so later
    /// calls return the same error.
    pub(crate) fn parse(
        &mut self,
        buffer: &mut BytesMut,
        max_bytes: usize,
    ) -> Result<Option<CommandArguments>, ProtocolError> {
        let too_large = ProtocolError::TooLarge { max: max_bytes };
        // Parse the array header, unless a command is already in progress.
        while self.remaining == 0 {
            // `redis-cli --pipe` sends an empty line before its last command.
            while buffer.starts_with(b"\r\n") {
                buffer.advance(2);
            }
            if **buffer == *b"\r" {
                return Ok(None);
            }
            let Some((count, line_bytes)) = parse_length_line(buffer, b'*')? else {
                return Ok(None);
            };
            // Empty and null arrays are skipped.
            let count = usize::try_from(count).unwrap_or(0);
            if count > max_bytes / ARGUMENT_OVERHEAD_BYTES {
                return Err(too_large);
            }
            buffer.advance(line_bytes);
            self.remaining = count;
        }
        // Parse the arguments, each of which is a bulk string. An argument's declared size is
        // checked against the limit before waiting for its data.
        while self.remaining > 0 {
            let Some((bytes, start)) = parse_length_line(buffer, b'$')? else { return Ok(None) };
            let bytes = usize::try_from(bytes).map_err(|_| ProtocolError::InvalidLength)?;
            let total_bytes =
                self.bytes.saturating_add(bytes).saturating_add(ARGUMENT_OVERHEAD_BYTES);
            if total_bytes > max_bytes {
                return Err(too_large);
            }
            let end = start + bytes;
            match buffer.get(end..end + 2) {
                None => return Ok(None),
                Some(b"\r\n") => {}
                Some(_) => return Err(ProtocolError::InvalidLength),
            }
            // Copy the argument, because a slice of the read buffer would keep the whole buffer
            // allocated.
            self.arguments.push(Argument::new(&buffer[start..end]));
            buffer.advance(end + 2);
            self.remaining -= 1;
            self.bytes = total_bytes;
        }
        self.bytes = 0;
        Ok(Some(std::mem::take(&mut self.arguments)))
    }
}

/// Parses a RESP length line, such as `$5\r\n`, that must start with the type byte `marker`.
/// Returns the declared length and the size of the line in bytes, or `None` if the line is
/// incomplete.
fn parse_length_line(buffer: &[u8], marker: u8) -> Result<Option<(i64, usize)>, ProtocolError> {
    match buffer.first() {
        None => return Ok(None),
        Some(first) if *first == marker => {}
        Some(got) => {
            return Err(ProtocolError::UnexpectedMarker {
                expected: char::from(marker),
                got: *got,
            });
        }
    }
    let line = &buffer[1..buffer.len().min(MAX_LINE_BYTES)];
    let Some(digits) = line.iter().position(|byte| *byte == b'\n') else {
        return if buffer.len() < MAX_LINE_BYTES {
            Ok(None)
        } else {
            Err(ProtocolError::InvalidLength)
        };
    };
    let number = line[..digits]
        .strip_suffix(b"\r")
        .and_then(|digits_bytes| std::str::from_utf8(digits_bytes).ok());
    let number =
        number.and_then(|digits| digits.parse().ok()).ok_or(ProtocolError::InvalidLength)?;
    Ok(Some((number, digits + 2)))
}

/// Returns the command whose arguments are the words of `text`.
#[cfg(test)]
pub(crate) fn split_command(text: &str) -> CommandArguments {
    text.split(' ').map(|word| Argument::new(word.as_bytes())).collect()
}

#[cfg(test)]
mod tests {
    use coterie_core::types::tampering::any_tampered_copy;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const MAX_BYTES: usize = 10_000;

    fn encode_commands(commands: &[Vec<Vec<u8>>]) -> Vec<u8> {
        let mut out = Vec::new();
        for command in commands {
            out.extend(format!("*{}\r\n", command.len()).into_bytes());
            for argument in command {
                out.extend(format!("${}\r\n", argument.len()).into_bytes());
                out.extend(argument);
                out.extend(b"\r\n");
            }
        }
        out
    }

    /// Passes `chunks` to a new parser in order. Returns the commands that were parsed before the
    /// first error, and the error, if any.
    fn parse_chunks<'a>(
        chunks: impl Iterator<Item = &'a [u8]>,
    ) -> (Vec<CommandArguments>, Option<ProtocolError>) {
        let mut parser = CommandParser::default();
        let mut buffer = BytesMut::new();
        let mut commands = Vec::new();
        for chunk in chunks {
            buffer.extend_from_slice(chunk);
            loop {
                match parser.parse(&mut buffer, MAX_BYTES) {
                    Ok(Some(command)) => commands.push(command),
                    Ok(None) => break,
                    Err(error) => return (commands, Some(error)),
                }
            }
            assert!(
                parser.partial_command_bytes() <= MAX_BYTES
                    && parser.arguments.capacity() <= MAX_BYTES
            );
        }
        (commands, None)
    }

    #[test]
    fn parsing_resumes_after_a_discarded_command() {
        let command = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$8\r\n*1\r\n$0\r\n\r\n";
        let input = [&command[..], b"*1\r\n$4\r\nPING\r\n"].concat();
        for received in "*3\r\n".len()..command.len() {
            let mut parser = CommandParser::default();
            let mut buffer = BytesMut::from(&input[..received]);
            assert_eq!(parser.parse(&mut buffer, 1024), Ok(None));
            let mut rest = input[received..].iter();
            while !parser.discard_command(&mut buffer).unwrap() {
                buffer.extend(rest.next().map(|byte| [*byte]).expect("more input"));
            }
            buffer.extend(rest);
            assert_eq!(parser.parse(&mut buffer, 1024), Ok(Some(split_command("PING"))));
        }
    }

    #[test]
    fn malformed_input_is_rejected() {
        let marker = |expected, got| Some(ProtocolError::UnexpectedMarker { expected, got });
        let length = Some(ProtocolError::InvalidLength);
        let too_large = ProtocolError::TooLarge { max: MAX_BYTES };
        let cases: [(&str, Option<ProtocolError>); 16] = [
            ("*1\r\n$4\r\nPING\r\n", None),
            ("*0\r\n*-1\r\n", None),
            ("\r\n\r\n*1\r\n$4\r\nPING\r\n\r\n", None),
            ("PING\r\n", marker('*', b'P')),
            ("*1\r\n:4\r\n", marker('$', b':')),
            ("*1\r\n*1\r\n*1\r\n", marker('$', b'*')),
            ("*x\r\n", length),
            ("*1\n", length),
            ("*\r\n", length),
            ("*1\r\n$-1\r\n", length),
            ("*1\r\n$4\r\nPINGER\r\n", length),
            ("*00000000000000000000000000000001\r\n", length),
            ("*99999999999999999999\r\n", length),
            ("*2147483647\r\n", Some(too_large)),
            ("*1\r\n$9223372036854775807\r\n", Some(too_large)),
            ("*2\r\n$9900\r\n", None),
        ];
        for (buffer, expected) in cases {
            assert_eq!(parse_chunks(std::iter::once(buffer.as_bytes())).1, expected, "{buffer:?}");
        }
    }

    #[test]
    fn empty_lines_between_commands_are_skipped() {
        let buffer = b"\r\n*1\r\n$4\r\nPING\r\n\r\n*-1\r\n*1\r\n$4\r\nPING\r\n";
        assert_eq!(parse_chunks(buffer.chunks(1)), (vec![split_command("PING"); 2], None));
    }

    proptest! {
        #[test]
        fn commands_round_trip_in_any_chunk_size(
            commands in vec(vec(vec(any::<u8>(), 0..40), 1..5), 0..6),
            chunk_bytes in 1..40_usize,
        ) {
            let (parsed, error) = parse_chunks(encode_commands(&commands).chunks(chunk_bytes));
            prop_assert_eq!(error, None);
            let to_vecs = |command: &CommandArguments| -> Vec<Vec<u8>> {
                command.iter().map(|argument| argument.to_vec()).collect()
            };
            prop_assert_eq!(parsed.iter().map(to_vecs).collect::<Vec<_>>(), commands);
        }

        #[test]
        fn corrupt_input_never_panics_or_exceeds_limit(
            buffer in any_tampered_copy(encode_commands(&[vec![b"SET".to_vec(), b"k".to_vec(), vec![b'v'; 30]]])),
            chunk_bytes in 1..40_usize,
        ) {
            let unsplit = parse_chunks(std::iter::once(&*buffer));
            let chunks = parse_chunks(buffer.chunks(chunk_bytes));
            prop_assert_eq!(unsplit, chunks);
        }
    }
}
