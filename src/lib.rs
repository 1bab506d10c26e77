//! The commands of the `coterie` binary.
//!
//! This library exists so that the benchmarks can share the load generator of `coterie bench`.
//! Applications use the `coterie-client` crate instead. See `docs/ARCHITECTURE.md` for an overview
//! of the other crates.

pub mod cli;

/// Entry points for fuzz targets.
#[doc(hidden)]
pub mod fuzzing {
    pub use crate::cli::decode_import_file;
}
