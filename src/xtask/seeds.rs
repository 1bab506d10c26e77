//! Derives the seeds of the randomized tests from the tree hash of the current commit. Each change
//! is then tested with new seeds, and a second run of the same change uses the same ones.

use std::env;
use std::process::Command;

const VARIABLES: [&str; 3] = ["COTERIE_SIM_BASE", "COTERIE_RAFT_BASE", "COTERIE_REDIS_SEED"];

/// The number of hexadecimal digits of the hash that form the seed.
const SEED_DIGITS: usize = 11;

/// Returns the seed variables that are not already set, with their values. Outside a Git repository
/// there are none, and each test chooses a random seed.
pub(crate) fn variables() -> Vec<(&'static str, String)> {
    let Some(seed) = seed_from_tree_hash() else { return Vec::new() };
    let unset = VARIABLES.into_iter().filter(|name| env::var_os(name).is_none());
    unset.map(|name| (name, seed.to_string())).collect()
}

fn seed_from_tree_hash() -> Option<u64> {
    let output = Command::new("git").args(["rev-parse", "HEAD^{tree}"]).output().ok()?;
    let hash = String::from_utf8(output.stdout).ok()?;
    u64::from_str_radix(hash.get(..SEED_DIGITS)?, 16).ok()
}
