//! Black-box tests that drive real `coterie serve` processes over their client interfaces.
//!
//! Each test starts its own nodes on free loopback ports, with data in a temporary directory. Tests
//! wait for conditions and never sleep for a fixed time. When a test fails, the end of each node's
//! log is printed.
#![allow(clippy::print_stdout, reason = "tests print their diagnostics")]

mod access;
mod attacks;
mod audit;
mod backups;
mod batches;
mod client_names;
mod connections;
mod crdts;
mod draining;
mod encryption;
mod engines;
mod enrollment;
mod error_messages;
mod expiry;
mod failures;
mod growth;
mod grpc;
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
mod monitoring;
mod old_backups;
mod overload;
mod overview;
mod page;
mod pipeline;
mod recovery;
mod redis;
mod repair;
mod restart_auth;
mod settings;
mod siblings;
mod strong;
mod tls;
mod traces;
mod upgrade;
mod wiretap;
