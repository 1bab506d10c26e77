//! Black-box tests that drive real `coterie serve` processes over their client interfaces.
//!
//! Each test starts its own nodes on free loopback ports, with data in a temporary directory. Tests
//! wait for conditions and never sleep for a fixed time. When a test fails, the end of each node's
//! log is printed.
#![allow(clippy::print_stdout, reason = "tests print their diagnostics")]

mod access;
mod admission;
mod amplification;
mod attacks;
mod audit;
mod backup_destinations;
mod backups;
mod batches;
mod binary_keys;
mod bulk;
mod churn;
mod client_names;
mod clocks;
mod collections;
mod command_line;
mod connections;
mod crdts;
mod drain_delay;
mod draining;
mod encryption;
mod engines;
mod enrollment;
mod error_messages;
mod events;
mod expiry;
mod failures;
mod floods;
mod forming;
mod growth;
mod grpc;
mod http_errors;
mod http_keys;
mod identity;
mod idle;
mod inspection;
mod introspection;
mod keyspaces;
mod large_cluster;
mod large_writes;
mod leaders;
mod listing;
mod logs;
mod membership;
mod memory;
mod monitoring;
mod old_backups;
mod openapi;
mod overload;
mod overview;
mod page;
mod pipeline;
mod proxy;
mod quorum_feed;
mod rebinding;
mod recovery;
mod redis;
mod region_outage;
mod regions;
mod repair;
mod restart_auth;
mod restores;
mod rolling_restart;
mod settings;
mod siblings;
mod strong;
mod tls;
mod traces;
mod upgrade;
mod volume_snapshots;
mod wiretap;
mod write_batches;
