//! The `coterie` binary.

use std::process::ExitCode;

use coterie_libc_overrides as _;

fn main() -> ExitCode {
    coterie::cli::main()
}
