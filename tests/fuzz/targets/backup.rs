//! Fuzzes the decoding of backup files.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| coterie_backup::fuzzing::backup(data));
