//! The servers that the benchmarks start, and measurements of their resource usage.

pub mod cluster;
pub mod echo;
pub mod process;

/// Any error. A benchmark prints it and exits.
pub type AnyError = Box<dyn std::error::Error>;
