//! Commands as clients send them: arrays of byte strings.
//!
//! A command may come in any number of pieces, and its sender decides which. Each argument is taken
//! out as soon as it is whole, so nothing is read twice, and nothing is allocated for what was only
//! announced. Arrays in arrays are refused, which a client has no use for.

use bytes::{Buf, Bytes, BytesMut};

/// The name of a command, and what follows it.
pub(crate) type Arguments = Vec<Bytes>;

/// Bytes of a line with a length at most.
const LINE_BYTES_MAX: usize = 32;

/// Memory that an argument takes besides its bytes: a short one needs as much again for its place.
const ARGUMENT_BYTES: usize = 2 * size_of::<Bytes>();

/// The memory that arguments take.
pub(crate) fn memory(arguments: &[Bytes]) -> usize {
    arguments.iter().map(|argument| argument.len() + ARGUMENT_BYTES).sum()
}

/// Why the bytes of a client are no command. Nothing that follows them can be understood.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Malformed {
    #[error("Protocol error: expected '{expected}', got '{}'", got.escape_ascii())]
    Mark { expected: char, got: u8 },
    #[error("Protocol error: invalid length")]
    Length,
    #[error(
        "Protocol error: a command has at most {max} bytes, with {ARGUMENT_BYTES} for each argument"
    )]
    TooLarge { max: usize },
}

/// The part of a command that has come.
#[derive(Debug, Default)]
pub(crate) struct Incoming {
    arguments: Arguments,
    /// Arguments that have not come yet.
    missing: usize,
    /// Memory that those take which have come.
    bytes: usize,
}

impl Incoming {
    /// Whether a command has begun and is not whole.
    pub(crate) fn is_begun(&self) -> bool {
        self.missing > 0
    }

    /// The memory that it takes until it is whole.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Takes the next command out of what was sent, or as much of it as there is.
    ///
    /// # Errors
    /// [`Malformed`], and again each time that it is asked then.
    pub(crate) fn take(
        &mut self,
        sent: &mut BytesMut,
        bytes_max: usize,
    ) -> Result<Option<Arguments>, Malformed> {
        let too_large = Malformed::TooLarge { max: bytes_max };
        while self.missing == 0 {
            // `redis-cli --pipe` sends some before its last command.
            while sent.starts_with(b"\r\n") {
                sent.advance(2);
            }
            if **sent == *b"\r" {
                return Ok(None);
            }
            let Some((count, line_bytes)) = length(sent, b'*')? else { return Ok(None) };
            // A command without a name is none.
            let count = usize::try_from(count).unwrap_or(0);
            if count > bytes_max / ARGUMENT_BYTES {
                return Err(too_large);
            }
            sent.advance(line_bytes);
            self.missing = count;
        }
        while self.missing > 0 {
            let Some((bytes, begin)) = length(sent, b'$')? else { return Ok(None) };
            let bytes = usize::try_from(bytes).map_err(|_| Malformed::Length)?;
            let all_bytes = self.bytes.saturating_add(bytes).saturating_add(ARGUMENT_BYTES);
            if all_bytes > bytes_max {
                return Err(too_large);
            }
            let end = begin + bytes;
            match sent.get(end..end + 2) {
                None => return Ok(None),
                Some(b"\r\n") => {}
                Some(_) => return Err(Malformed::Length),
            }
            // A copy: else a small value would keep all that came with it in memory.
            self.arguments.push(Bytes::copy_from_slice(&sent[begin..end]));
            sent.advance(end + 2);
            (self.missing, self.bytes) = (self.missing - 1, all_bytes);
        }
        self.bytes = 0;
        Ok(Some(std::mem::take(&mut self.arguments)))
    }
}

/// The number in a line that begins with this mark, and the line's bytes. `None` until it is whole.
fn length(sent: &[u8], mark: u8) -> Result<Option<(i64, usize)>, Malformed> {
    match sent.first() {
        None => return Ok(None),
        Some(first) if *first == mark => {}
        Some(got) => return Err(Malformed::Mark { expected: char::from(mark), got: *got }),
    }
    let line = &sent[1..sent.len().min(LINE_BYTES_MAX)];
    let Some(digits) = line.iter().position(|byte| *byte == b'\n') else {
        return if sent.len() < LINE_BYTES_MAX { Ok(None) } else { Err(Malformed::Length) };
    };
    let number = line[..digits].strip_suffix(b"\r").and_then(|it| std::str::from_utf8(it).ok());
    let number = number.and_then(|digits| digits.parse().ok()).ok_or(Malformed::Length)?;
    Ok(Some((number, digits + 2)))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::types::tampering::tampered;

    const BYTES_MAX: usize = 10_000;

    fn written(commands: &[Vec<Vec<u8>>]) -> Vec<u8> {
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

    /// Reads what comes in these pieces; the commands before the first error, and that error.
    fn read<'a>(pieces: impl Iterator<Item = &'a [u8]>) -> (Vec<Arguments>, Option<Malformed>) {
        let mut incoming = Incoming::default();
        let mut sent = BytesMut::new();
        let mut commands = Vec::new();
        for piece in pieces {
            sent.extend_from_slice(piece);
            loop {
                match incoming.take(&mut sent, BYTES_MAX) {
                    Ok(Some(command)) => commands.push(command),
                    Ok(None) => break,
                    Err(error) => return (commands, Some(error)),
                }
            }
            assert!(incoming.bytes() <= BYTES_MAX && incoming.arguments.capacity() <= BYTES_MAX);
        }
        (commands, None)
    }

    #[test]
    fn what_is_no_command_is_refused_with_a_reason() {
        let mark = |expected, got| Some(Malformed::Mark { expected, got });
        let length = Some(Malformed::Length);
        let too_large = Malformed::TooLarge { max: BYTES_MAX };
        let cases: [(&str, Option<Malformed>); 16] = [
            ("*1\r\n$4\r\nPING\r\n", None),
            ("*0\r\n*-1\r\n", None),
            ("\r\n\r\n*1\r\n$4\r\nPING\r\n\r\n", None),
            ("PING\r\n", mark('*', b'P')),
            ("*1\r\n:4\r\n", mark('$', b':')),
            ("*1\r\n*1\r\n*1\r\n", mark('$', b'*')),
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
        for (sent, expected) in cases {
            assert_eq!(read(std::iter::once(sent.as_bytes())).1, expected, "{sent:?}");
        }
    }

    #[test]
    fn empty_lines_between_commands_are_passed_over() {
        let sent = b"\r\n*1\r\n$4\r\nPING\r\n\r\n*-1\r\n*1\r\n$4\r\nPING\r\n";
        assert_eq!(read(sent.chunks(1)), (vec![vec![Bytes::from_static(b"PING")]; 2], None));
    }

    proptest! {
        #[test]
        fn commands_survive_their_way_in_whatever_pieces(
            commands in vec(vec(vec(any::<u8>(), 0..20), 1..5), 0..6),
            piece_bytes in 1..40_usize,
        ) {
            let (read, error) = read(written(&commands).chunks(piece_bytes));
            prop_assert_eq!(error, None);
            prop_assert_eq!(read, commands);
        }

        #[test]
        fn no_bytes_panic_or_take_more_than_is_allowed(
            sent in tampered(written(&[vec![b"SET".to_vec(), b"k".to_vec(), vec![b'v'; 30]]])),
            piece_bytes in 1..40_usize,
        ) {
            let whole = read(std::iter::once(&*sent));
            let pieces = read(sent.chunks(piece_bytes));
            prop_assert_eq!(whole, pieces);
        }
    }
}
