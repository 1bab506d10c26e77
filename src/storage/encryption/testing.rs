//! Deterministic ciphers for tests.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use coterie_core::types::sealing::{KEY_BYTES, SecretKey};

use super::{Cipher, RandomSource};

/// Returns a deterministic `RandomSource` for tests. It counts upward, so that nonces never repeat.
pub fn counting_random_source() -> RandomSource {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    Arc::new(|| NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Returns a cipher with the fixed key that all tests share.
pub fn fixed_key_cipher() -> Arc<Cipher> {
    Arc::new(Cipher::new(&[SecretKey::new(&[7; KEY_BYTES])], &counting_random_source()))
}
