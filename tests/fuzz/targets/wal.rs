//! Fuzzes the decoding of WAL segments.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| coterie_storage::wal::fuzzing::wal(data));
