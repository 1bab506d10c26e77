//! The commands, with one module for each family. Each module lists its commands in `COMMANDS`.

pub(crate) mod bitmaps;
pub(crate) mod expiry;
pub(crate) mod hashes;
pub(crate) mod hyperloglogs;
pub(crate) mod keys;
pub(crate) mod lists;
pub(crate) mod server;
pub(crate) mod sets;
pub(crate) mod sort;
pub(crate) mod sorted_sets;
pub(crate) mod streams;
pub(crate) mod strings;
