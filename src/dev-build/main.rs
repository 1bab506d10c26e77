//! The development build of the `coterie` command. `cargo coterie` builds it from the same
//! libraries as `cargo test` (decision 0107).
//!
//! These libraries contain planted bugs and test hooks. Both are inactive here, because only a test
//! in the same process can enable them. The exception is the test-only protocol version: it is
//! enabled by default.

use std::env;
use std::process::ExitCode;

use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_libc_overrides as _;

#[allow(unsafe_code, reason = "std has no safe way to set an environment variable")]
fn main() -> ExitCode {
    // A release build could not resume a cluster that has activated the test-only protocol version.
    // In a test build, the oldest version is the newest real one.
    // SAFETY: the process has no other thread yet.
    unsafe { env::set_var("COTERIE_MAX_PROTOCOL_VERSION", ProtocolVersion::OLDEST.to_string()) };
    coterie::cli::main()
}
