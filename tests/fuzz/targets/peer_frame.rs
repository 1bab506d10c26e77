//! Fuzzes the decoding of frames of the peer protocol.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| coterie_net::fuzzing::peer_frame(data));
