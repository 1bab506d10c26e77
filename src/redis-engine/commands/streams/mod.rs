//! The stream commands. Their replies are those of Redis 7.2.

mod entries;
mod groups;
mod ids;
mod info;
mod pending;
mod progress;
mod read;
mod replies;
#[cfg(test)]
mod tests;

use crate::command::Effect::{Read, Write};
use crate::command::{Command, KeySpec};

/// The key follows a subcommand.
const SECOND: KeySpec = KeySpec::Range { first: 2, last: 2, step: 1 };

const READ_KEYS: KeySpec = KeySpec::Custom(read::key_positions);

pub(crate) const COMMANDS: &[Command] = &[
    Command::new("xack", -4, Write, KeySpec::FIRST, pending::xack).only_adding_elements(),
    Command::new("xadd", -5, Write, KeySpec::FIRST, entries::xadd).only_adding_elements(),
    Command::new("xautoclaim", -6, Write, KeySpec::FIRST, pending::xautoclaim),
    Command::new("xclaim", -6, Write, KeySpec::FIRST, pending::xclaim),
    Command::new("xdel", -3, Write, KeySpec::FIRST, entries::xdel),
    Command::new("xgroup", -2, Write, SECOND, groups::xgroup),
    Command::new("xinfo", -2, Read, SECOND, info::xinfo),
    Command::new("xlen", 2, Read, KeySpec::FIRST, entries::xlen),
    Command::new("xpending", -3, Read, KeySpec::FIRST, pending::xpending),
    Command::new("xrange", -4, Read, KeySpec::FIRST, entries::xrange),
    Command::new("xread", -4, Read, READ_KEYS, read::xread).blocking(),
    Command::new("xreadgroup", -7, Write, READ_KEYS, read::xreadgroup).blocking(),
    Command::new("xrevrange", -4, Read, KeySpec::FIRST, entries::xrevrange),
    Command::new("xsetid", -3, Write, KeySpec::FIRST, entries::xsetid),
    Command::new("xtrim", -4, Write, KeySpec::FIRST, entries::xtrim),
];
