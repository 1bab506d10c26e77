//! Fuzzes the decoding of gossip datagrams.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| coterie_net::fuzzing::gossip(data));
