//! The stream commands. Their replies are those of Redis 7.2.
//!
//! `XREAD` accepts the ID `+`, and a reader that waits for `$` misses no entry when the leader
//! changes. Trimming, `XGROUP DESTROY` and `XGROUP DELCONSUMER` work at any size.
//!
//! On a full disk or at a quota, deliveries and claims are accepted as long as moves are, and
//! `XACK`, `XDEL` and `XTRIM` as long as deletes are. `XINFO STREAM` derives its `radix-tree`
//! fields from the length.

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

use coterie_core::listing::Direction;

use crate::command::Effect::{Read, Write};
use crate::command::{Command, KeySpec};

/// The key follows a subcommand.
const SECOND: KeySpec = KeySpec::Range { first: 2, last: 2, step: 1 };

const READ_KEYS: KeySpec = KeySpec::Custom(read::key_positions);

pub(crate) const COMMANDS: &[Command] = &[
    Command::write("xack", -4, pending::xack).only_adding_elements(),
    Command::write("xadd", -5, entries::xadd).only_adding_elements(),
    Command::write("xautoclaim", -6, pending::xautoclaim),
    Command::write("xclaim", -6, pending::xclaim),
    Command::write("xdel", -3, entries::xdel),
    Command::new("xgroup", -2, Write, SECOND, groups::xgroup),
    Command::new("xinfo", -2, Read, SECOND, info::xinfo),
    Command::read("xlen", 2, entries::xlen),
    Command::read("xpending", -3, pending::xpending),
    Command::read("xrange", -4, |c, a| entries::xrange(c, a, Direction::Forward)),
    Command::new("xread", -4, Read, READ_KEYS, read::xread).blocking(),
    Command::new("xreadgroup", -7, Write, READ_KEYS, read::xreadgroup).blocking(),
    Command::read("xrevrange", -4, |c, a| entries::xrange(c, a, Direction::Reverse)),
    Command::write("xsetid", -3, entries::xsetid),
    Command::write("xtrim", -4, entries::xtrim),
];
