//! Fuzzes the decoding of Raft commands, their replies and causal contexts.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| coterie_core::fuzzing::raft_entry(data));
