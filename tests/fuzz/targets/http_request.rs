//! Fuzzes the decoding of HTTP paths, queries, headers and bodies.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| coterie_api::fuzzing::http_request(data));
