//! The source of a script: its digest, and its optional `#!lua` header.

use coterie_core::types::hex;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use crate::command::{CommandError, CommandResult};

/// The maximum size of a script's source, in bytes. Scripts cannot compile code at run time, so
/// this limits all input to the compiler.
pub const MAX_SCRIPT_BYTES: usize = 1 << 20;

/// The first byte of precompiled Lua code. Lua does not verify bytecode, so loading it would allow
/// arbitrary memory access.
const BYTECODE_MARKER: u8 = 0x1b;

/// Flags that are valid, but that concern states which a Coterie leader is never in.
const IGNORED_FLAGS: [&str; 4] =
    ["allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];

/// Returns the SHA-1 digest by which `EVALSHA` names a script, as 40 lower-case hex digits.
pub fn sha1_hex(source: &[u8]) -> String {
    hex(digest(&SHA1_FOR_LEGACY_USE_ONLY, source).as_ref())
}

/// What the header of a script says about writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeclaredAccess {
    /// The script has no header.
    Undeclared,
    /// The header has the flag `no-writes`.
    ReadOnly,
    /// The header lacks that flag.
    ReadWrite,
}

/// A script whose header has been parsed, and which is known not to be bytecode.
#[derive(Clone, Copy, Debug)]
pub(super) struct Source<'a> {
    text: &'a [u8],
    header_bytes: usize,
    pub(super) access: DeclaredAccess,
}

impl<'a> Source<'a> {
    pub(super) fn parse(text: &'a [u8]) -> CommandResult<Source<'a>> {
        if text.len() > MAX_SCRIPT_BYTES {
            return Err(CommandError::invalid(format_args!(
                "script has {} bytes, but the limit is {MAX_SCRIPT_BYTES}",
                text.len()
            )));
        }
        if text.first() == Some(&BYTECODE_MARKER) {
            return Err(CommandError::invalid(
                "Error compiling script (new function): bytecode is not accepted",
            ));
        }
        if !text.starts_with(b"#!") {
            return Ok(Source { text, header_bytes: 0, access: DeclaredAccess::Undeclared });
        }
        let header_bytes = text.iter().position(|&byte| byte == b'\n');
        let header_bytes =
            header_bytes.ok_or_else(|| CommandError::invalid("Invalid script shebang"))?;
        let access = parse_header(&String::from_utf8_lossy(&text[..header_bytes]))?;
        Ok(Source { text, header_bytes, access })
    }

    /// Returns the Lua code. It includes the line break after a header, which preserves the line
    /// numbers.
    pub(super) fn code(&self) -> &'a [u8] {
        &self.text[self.header_bytes..]
    }

    pub(super) fn sha1_hex(&self) -> String {
        sha1_hex(self.text)
    }
}

fn parse_header(header: &str) -> CommandResult<DeclaredAccess> {
    let reject =
        |problem: &str, word: &str| CommandError::invalid(format!("{problem}: {word:.64}"));
    let mut words = header.split_ascii_whitespace();
    let engine = words.next().unwrap_or_default();
    if engine != "#!lua" {
        return Err(reject("Unexpected engine in script shebang", engine));
    }
    let mut access = DeclaredAccess::ReadWrite;
    for option in words {
        let flags = option.strip_prefix("flags=");
        let flags = flags.ok_or_else(|| reject("Unknown lua shebang option", option))?;
        for flag in flags.split_terminator(',') {
            if flag == "no-writes" {
                access = DeclaredAccess::ReadOnly;
            } else if !IGNORED_FLAGS.contains(&flag) {
                return Err(reject("Unexpected flag in script shebang", flag));
            }
        }
    }
    Ok(access)
}
