//! The libc functions that Coterie replaces in order to run sled safely.
//!
//! * `sync_file_range` calls `fdatasync`, which makes sled's flushes durable.
//! * `pwrite64` splits large writes, which keeps them from blocking a core.
//!
//! A replacement affects the whole process, so no library depends on this crate. Only the `coterie`
//! binary and the tests that open a sled engine link it:
//!
//! ```
//! use coterie_libc_overrides as _;
//! ```
//!
//! `coterie-storage` rejects an attempt to open a sled engine in a process without it.

mod chunked_writes;
#[cfg(target_os = "linux")]
mod durable_sync;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
