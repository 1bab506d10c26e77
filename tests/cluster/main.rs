//! Black-box tests of the interfaces: real `coterie serve` processes, driven over HTTP and gRPC.
//!
//! Each test starts its own nodes on free loopback ports with data in a temporary directory, and
//! waits for conditions, never for a fixed time. When one fails, the tails of its nodes' logs are
//! printed.

mod access;
mod attacks;
mod audit;
mod backups;
mod batches;
mod certify;
mod connections;
mod draining;
mod encryption;
mod engines;
mod enrolment;
mod expiry;
mod failures;
mod growth;
mod grpc;
mod harness;
mod http_errors;
mod http_keys;
mod identity;
mod inspection;
mod introspection;
mod keyspaces;
mod large_writes;
mod leaders;
mod listing;
mod logs;
mod membership;
mod memory;
mod mergeable;
mod monitoring;
mod overload;
mod overview;
mod page;
mod pipeline;
mod recovery;
mod redis;
mod repair;
mod returning;
mod settings;
mod siblings;
mod strong;
mod tls;
mod traces;
mod upgrade;
mod wire;
