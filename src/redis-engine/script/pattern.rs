//! Lua's string patterns, as defined in section 5.4.1 of the Lua 5.1 reference manual.
//!
//! Lua's own matcher cannot be interrupted and recurses without a limit, so a short pattern can
//! occupy a thread for years or overflow its stack. This one backtracks in the same order, but
//! charges every step to a [`Meter`] and limits its depth.

use std::ops::Range;

use mlua::{Error, Lua, Result};

use crate::script::budget::Meter;
use crate::script::native::located_error;

/// The maximum number of captures and repetitions that one match can have pending.
const MAX_MATCH_DEPTH: usize = 200;

/// The maximum number of captures in a pattern, the same as in Lua.
const MAX_CAPTURES: usize = 32;

/// A part of the subject that a pattern has captured.
#[derive(Clone, Debug)]
pub(super) enum Capture {
    /// The closing parenthesis has not been reached. The capture starts at this offset.
    Open(usize),
    /// The text that the parentheses enclose.
    Text(Range<usize>),
    /// The offset of an empty pair of parentheses.
    Position(usize),
}

/// Matches one pattern against one subject.
pub(super) struct Matcher<'a> {
    lua: &'a Lua,
    meter: Meter<'a>,
    subject: &'a [u8],
    pattern: &'a [u8],
    /// Whether a match must start where the search starts.
    pub(super) is_anchored: bool,
    /// The captures of the last match.
    pub(super) captures: Vec<Capture>,
}

impl<'a> Matcher<'a> {
    /// Creates a matcher. Unless `allows_anchor` is true, a leading `^` is an ordinary character.
    pub(super) fn new(
        lua: &'a Lua,
        subject: &'a [u8],
        pattern: &'a [u8],
        allows_anchor: bool,
    ) -> Matcher<'a> {
        let is_anchored = allows_anchor && pattern.starts_with(b"^");
        let pattern = &pattern[usize::from(is_anchored)..];
        Matcher { lua, meter: Meter::new(lua), subject, pattern, is_anchored, captures: Vec::new() }
    }

    /// Returns the first match that starts at or after the offset `from`.
    pub(super) fn find(&mut self, from: usize) -> Result<Option<Range<usize>>> {
        for start in from..=self.subject.len() {
            self.captures.clear();
            if let Some(end) = self.match_rest(start, self.pattern, 0)? {
                return Ok(Some(start..end));
            }
            if self.is_anchored {
                break;
            }
        }
        Ok(None)
    }

    /// Matches `pattern` at the offset `at`, and returns the end of the match.
    fn match_rest(
        &mut self,
        mut at: usize,
        mut pattern: &'a [u8],
        depth: usize,
    ) -> Result<Option<usize>> {
        if depth > MAX_MATCH_DEPTH {
            return Err(self.error("pattern too complex"));
        }
        loop {
            self.meter.charge(4)?;
            // Items that leave a choice recurse. The others advance `at`, or fail the match.
            let (end, rest) = match pattern {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok((at == self.subject.len()).then_some(at)),
                [b'(', b')', rest @ ..] => {
                    return self.open(Capture::Position(at), at, rest, depth);
                }
                [b'(', rest @ ..] => return self.open(Capture::Open(at), at, rest, depth),
                [b')', rest @ ..] => return self.close(at, rest, depth),
                [b'%', b'b', open, close, rest @ ..] => (self.balanced(at, *open, *close)?, rest),
                [b'%', b'b', ..] => return Err(self.error("unbalanced pattern")),
                [b'%', b'f', rest @ ..] => self.frontier(at, rest)?,
                [b'%', digit @ b'0'..=b'9', rest @ ..] => (self.back_reference(at, *digit)?, rest),
                _ => match self.split_class(pattern)? {
                    (class, [b'*', rest @ ..]) => return self.greedy(at, class, 0, rest, depth),
                    (class, [b'+', rest @ ..]) => return self.greedy(at, class, 1, rest, depth),
                    (class, [b'-', rest @ ..]) => return self.lazy(at, class, rest, depth),
                    (class, [b'?', rest @ ..]) => {
                        if self.accepts(class, at)?
                            && let Some(end) = self.match_rest(at + 1, rest, depth + 1)?
                        {
                            return Ok(Some(end));
                        }
                        (Some(at), rest)
                    }
                    (class, rest) => (self.accepts(class, at)?.then_some(at + 1), rest),
                },
            };
            let Some(end) = end else { return Ok(None) };
            at = end;
            pattern = rest;
        }
    }

    /// Matches as many bytes of `class` as possible, and at least `min_count`.
    fn greedy(
        &mut self,
        at: usize,
        class: &[u8],
        min_count: usize,
        rest: &'a [u8],
        depth: usize,
    ) -> Result<Option<usize>> {
        let mut longest_end = at;
        while self.accepts(class, longest_end)? {
            longest_end += 1;
        }
        for end in (at + min_count..=longest_end).rev() {
            if let Some(end) = self.match_rest(end, rest, depth + 1)? {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }

    /// Matches as few bytes of `class` as possible.
    fn lazy(
        &mut self,
        mut at: usize,
        class: &[u8],
        rest: &'a [u8],
        depth: usize,
    ) -> Result<Option<usize>> {
        loop {
            let end = self.match_rest(at, rest, depth + 1)?;
            if end.is_some() || !self.accepts(class, at)? {
                return Ok(end);
            }
            at += 1;
        }
    }

    fn open(
        &mut self,
        capture: Capture,
        at: usize,
        rest: &'a [u8],
        depth: usize,
    ) -> Result<Option<usize>> {
        if self.captures.len() == MAX_CAPTURES {
            return Err(self.error("too many captures"));
        }
        self.captures.push(capture);
        let end = self.match_rest(at, rest, depth + 1)?;
        if end.is_none() {
            self.captures.pop();
        }
        Ok(end)
    }

    fn close(&mut self, at: usize, rest: &'a [u8], depth: usize) -> Result<Option<usize>> {
        let innermost = self.captures.iter().enumerate().rev().find_map(|entry| match entry {
            (index, Capture::Open(start)) => Some((index, *start)),
            _ => None,
        });
        let (index, start) = innermost.ok_or_else(|| self.error("invalid pattern capture"))?;
        self.captures[index] = Capture::Text(start..at);
        let end = self.match_rest(at, rest, depth + 1)?;
        if end.is_none() {
            self.captures[index] = Capture::Open(start);
        }
        Ok(end)
    }

    /// Matches `%bxy`.
    fn balanced(&mut self, at: usize, open: u8, close: u8) -> Result<Option<usize>> {
        if self.subject.get(at) != Some(&open) {
            return Ok(None);
        }
        let mut unclosed = 1;
        for (offset, &byte) in self.subject.iter().enumerate().skip(at + 1) {
            self.meter.charge(1)?;
            if byte == close {
                unclosed -= 1;
                if unclosed == 0 {
                    return Ok(Some(offset + 1));
                }
            } else if byte == open {
                unclosed += 1;
            }
        }
        Ok(None)
    }

    /// Matches `%f[set]`, given the pattern after `%f`. Also returns the pattern after the set.
    fn frontier(&mut self, at: usize, pattern: &'a [u8]) -> Result<(Option<usize>, &'a [u8])> {
        if !pattern.starts_with(b"[") {
            return Err(self.error("missing '[' after '%f' in pattern"));
        }
        let (set, rest) = self.split_class(pattern)?;
        self.meter.charge(set.len())?;
        let previous = self.subject[..at].last().copied().unwrap_or(0);
        let next = self.subject.get(at).copied().unwrap_or(0);
        Ok(((!is_in_class(set, previous) && is_in_class(set, next)).then_some(at), rest))
    }

    /// Matches `%1` to `%9`.
    fn back_reference(&mut self, at: usize, digit: u8) -> Result<Option<usize>> {
        match self.captures.get(usize::from(digit.wrapping_sub(b'1'))) {
            Some(Capture::Text(range)) => {
                let text = &self.subject[range.clone()];
                self.meter.charge(text.len())?;
                Ok(self.subject[at..].starts_with(text).then_some(at + text.len()))
            }
            Some(Capture::Position(_)) => Ok(None),
            Some(Capture::Open(_)) | None => Err(self.error("invalid capture index")),
        }
    }

    /// Splits a pattern after the character class with which it starts.
    fn split_class(&self, pattern: &'a [u8]) -> Result<(&'a [u8], &'a [u8])> {
        let length = match pattern {
            [b'%'] => return Err(self.error("malformed pattern (ends with '%')")),
            [b'%', ..] => 2,
            [b'[', ..] => {
                // The first member of a set may be `]`.
                let mut end = if pattern.get(1) == Some(&b'^') { 2 } else { 1 };
                loop {
                    end += match pattern.get(end) {
                        None => return Err(self.error("malformed pattern (missing ']')")),
                        Some(b'%') => 2,
                        Some(_) => 1,
                    };
                    if pattern.get(end) == Some(&b']') {
                        break end + 1;
                    }
                }
            }
            _ => 1,
        };
        Ok(pattern.split_at(length))
    }

    /// Returns whether the subject has a byte of `class` at the offset `at`.
    fn accepts(&mut self, class: &[u8], at: usize) -> Result<bool> {
        self.meter.charge(class.len())?;
        Ok(self.subject.get(at).is_some_and(|&byte| is_in_class(class, byte)))
    }

    fn error(&self, message: &str) -> Error {
        located_error(self.lua, message)
    }
}

fn is_in_class(class: &[u8], byte: u8) -> bool {
    match class {
        [b'.'] => true,
        [b'%', name] => is_in_named_class(*name, byte),
        [b'[', b'^', members @ .., b']'] => !is_in_set(members, byte),
        [b'[', members @ .., b']'] => is_in_set(members, byte),
        literal => literal == [byte],
    }
}

fn is_in_set(mut members: &[u8], byte: u8) -> bool {
    loop {
        let (is_member, rest) = match members {
            [] => return false,
            [b'%', name, rest @ ..] => (is_in_named_class(*name, byte), rest),
            [first, b'-', last, rest @ ..] => ((*first..=*last).contains(&byte), rest),
            [literal, rest @ ..] => (*literal == byte, rest),
        };
        if is_member {
            return true;
        }
        members = rest;
    }
}

/// Returns whether `byte` matches `%` followed by `name`.
fn is_in_named_class(name: u8, byte: u8) -> bool {
    let is_member = match name.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b'\t'..=b'\r' | b' '),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return name == byte,
    };
    is_member != name.is_ascii_uppercase()
}
