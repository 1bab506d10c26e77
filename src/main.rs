//! The `coterie` binary.

mod chunked_writes;

use std::process::ExitCode;

fn main() -> ExitCode {
    coterie::cli::main()
}
