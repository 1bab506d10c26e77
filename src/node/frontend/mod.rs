//! The parts of serving clients that gRPC, HTTP and the Redis protocol have in common.
//!
//! A protocol server parses requests and encodes responses. The rules that must not differ between
//! protocols are here:
//!
//! * [`callers`] identifies the caller of a request and audits denied requests.
//! * [`admission`] checks the limits that apply before a request reaches the coordinator.
//! * [`executor`] runs many requests of one client concurrently, in order per key.
//! * [`batch`] adds the deadline, response size limit and per-item errors of a batch request.

pub mod admission;
pub mod batch;
pub mod callers;
pub mod executor;
