//! Crash tests: real node processes on real files are killed, lose power, hit failing or full
//! disks, or start on corrupt files. The `leaders` tests check what clients of strong keyspaces
//! observe while nodes fail.
//!
//! The invariant is that every acknowledged write can be read back, and that no read returns data
//! that was never written. A node that cannot guarantee this must report the problem and stop
//! serving the affected data.
//!
//! Each test prints its seed and a command to reproduce it. `COTERIE_CRASH_ROUNDS` sets the number
//! of rounds (`medium`, `full` or a number); the default is a short run. `COTERIE_TEST_ENGINE`
//! selects the storage engine, and every test must pass with both.
//!
//! The fault injection library (`power_loss.c`) requires Linux and a C compiler named `cc`.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "tests print their diagnostics")]
#![cfg(target_os = "linux")]
#![allow(clippy::disallowed_methods, reason = "these tests run real processes in real time")]

mod bulk_path;
mod disk;
mod engine_rewrite;
mod engine_selection;
mod faults;
mod file_faults;
mod full_disk;
mod kill;
mod leaders;
mod lost_files;
mod plan;
mod power_loss;
mod silent_loss;
mod small_volumes;
mod spare_data;
mod stalled_disk;
mod wal_corruption;

// Some tests open the engine of a stopped node, and sled requires the overrides.
use coterie_libc_overrides as _;
