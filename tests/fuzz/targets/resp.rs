//! Fuzzes the decoding of Redis commands.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| coterie_api::fuzzing::resp(data));
