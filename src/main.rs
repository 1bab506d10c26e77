//! The `coterie` binary.

use std::process::ExitCode;

use coterie_libc_overrides as _;

// Only the binary sets the allocator, so that tests can install one that counts allocations.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    coterie::cli::main()
}
