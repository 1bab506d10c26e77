//! Fuzzes the decoding of the input of `coterie import`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| coterie::fuzzing::decode_import_file(data));
