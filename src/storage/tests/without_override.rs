//! This test has its own binary, because it needs a process that does not link
//! `coterie-libc-overrides`.

#![cfg(target_os = "linux")]

use coterie_storage::engine::EngineError;
use coterie_storage::sled::SledEngine;

#[test]
fn sled_engine_is_rejected_without_the_sync_override() {
    let dir = tempfile::tempdir().unwrap();
    let error = SledEngine::open(&dir.path().join("sled"), 1 << 20).err();
    assert!(
        matches!(
            error,
            Some(EngineError::Failed { during: "verifying that flushes are durable", .. })
        ),
        "{error:?}"
    );
}
