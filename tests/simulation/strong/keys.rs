//! The keys of the simulated strong keyspace, grouped by how they are used.

use coterie_core::types::Key;
use coterie_test_support::rng::SimRng;

/// The number of keys of each kind in the simulated workload of a strong keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeyCounts {
    /// The number of keys used as registers, which clients put, delete and compare-and-set.
    pub(crate) registers: usize,
    /// The number of keys used as lists, which clients append to.
    pub(crate) lists: usize,
    /// The number of key pairs. The two keys of a pair share a hash tag and are always written
    /// together.
    pub(crate) pairs: usize,
    /// Whether the workload also uses a counter key and a set key, and gives some register writes a
    /// TTL.
    pub(crate) has_extra_types: bool,
    /// The number of lease keys, which clients acquire with a short TTL, like locks. A nonzero
    /// value also turns on an unrelated feature: transactions that append several list elements at
    /// once.
    pub(crate) leases: usize,
}

/// The key or keys that one command accesses.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CommandTarget {
    Register(Key),
    List(Key),
    Pair(Key, Key),
    Counter(Key),
    Set(Key),
    Lease(Key),
}

impl KeyCounts {
    pub(crate) fn random(rng: &mut SimRng) -> KeyCounts {
        // Draw this choice from a forked RNG, so that it consumes no numbers from the main RNG and
        // existing seeds keep producing the same runs.
        let has_extra_types = rng.fork("kinds of values").chance(500);
        let mut up_to = |max| usize::try_from(rng.between(1, max)).expect("few keys");
        KeyCounts {
            registers: up_to(4),
            lists: up_to(3),
            pairs: up_to(2),
            has_extra_types,
            leases: 0,
        }
    }

    /// Returns every key or key pair that the workload's commands can access.
    pub(crate) fn all_command_targets(self) -> Vec<CommandTarget> {
        let registers = (0..self.registers).map(register_key).map(CommandTarget::Register);
        let lists = (0..self.lists).map(list_key).map(CommandTarget::List);
        let pairs =
            (0..self.pairs).map(key_pair).map(|(left, right)| CommandTarget::Pair(left, right));
        let extra =
            [CommandTarget::Counter(Key::from("number")), CommandTarget::Set(Key::from("set"))];
        let extra = extra.into_iter().filter(|_| self.has_extra_types);
        let leases = (0..self.leases)
            .map(|number| CommandTarget::Lease(Key::from(format!("lease-{number}"))));
        registers.chain(lists).chain(pairs).chain(extra).chain(leases).collect()
    }
}

fn register_key(number: usize) -> Key {
    Key::from(format!("register-{number}"))
}

fn list_key(number: usize) -> Key {
    Key::from(format!("list-{number}"))
}

fn key_pair(number: usize) -> (Key, Key) {
    (Key::from(format!("{{pair-{number}}}-left")), Key::from(format!("{{pair-{number}}}-right")))
}

/// Returns whether `key` is the workload's counter key or its set key.
pub(crate) fn is_counter_or_set(key: &Key) -> bool {
    [&b"number"[..], b"set"].contains(&key.as_bytes())
}

/// Returns whether `key` is a list.
pub(crate) fn is_list_key(key: &Key) -> bool {
    key.0.starts_with(b"list-")
}

impl CommandTarget {
    /// Returns the keys of this target.
    pub(crate) fn keys(&self) -> Vec<&Key> {
        match self {
            CommandTarget::Register(key)
            | CommandTarget::List(key)
            | CommandTarget::Counter(key)
            | CommandTarget::Set(key)
            | CommandTarget::Lease(key) => vec![key],
            CommandTarget::Pair(left, right) => vec![left, right],
        }
    }
}
