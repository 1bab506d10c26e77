use coterie_core::types::sealing::KEY_BYTES;
use coterie_core::types::{Incarnation, Moment, PartitionId, Row, RowData, Timestamp, Version};
use proptest::prelude::*;

use super::testing::{counting_random_source, fixed_key_cipher};
use super::*;
use crate::engine::conformance::{Harness, conformance_tests};
use crate::memory::{MemoryDisk, MemoryEngine};
use crate::record_codec::{self, CorruptRecord};
use crate::store::Store;

fn encrypt_to_vec(cipher: &Cipher, aad: &[u8], plaintext: &[u8]) -> Vec<u8> {
    let mut bytes = plaintext.to_vec();
    cipher.encrypt(aad, &mut bytes, 0);
    bytes
}

proptest! {
    #[test]
    fn decryption_requires_same_aad_and_key(
        prefix in proptest::collection::vec(any::<u8>(), 0..30),
        plaintext in proptest::collection::vec(any::<u8>(), 0..300),
        aad in any::<[u8; 5]>(),
        other_aad in any::<[u8; 5]>(),
    ) {
        let mut bytes = [&prefix[..], &plaintext].concat();
        fixed_key_cipher().encrypt(&aad, &mut bytes, prefix.len());
        prop_assert_eq!(&bytes[..prefix.len()], &prefix[..]);
        let encrypted = &bytes[prefix.len()..];
        prop_assert_eq!(encrypted.len(), plaintext.len() + ENCRYPTION_OVERHEAD_BYTES);
        prop_assert_eq!(fixed_key_cipher().decrypt(&aad, encrypted), Some(plaintext));
        prop_assert!(aad == other_aad || fixed_key_cipher().decrypt(&other_aad, encrypted).is_none());
        let other = Cipher::new(&[SecretKey::new(&[8; KEY_BYTES])], &counting_random_source());
        prop_assert_eq!(other.decrypt(&aad, encrypted), None);
    }
}

#[test]
fn every_bit_flip_and_truncation_is_rejected() {
    let intact = encrypt_to_vec(&fixed_key_cipher(), b"here", b"some text");
    for bit in 0..intact.len() * 8 {
        let mut bytes = intact.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(fixed_key_cipher().decrypt(b"here", &bytes), None, "bit {bit}");
    }
    for len in 0..intact.len() {
        assert_eq!(fixed_key_cipher().decrypt(b"here", &intact[..len]), None, "{len} bytes");
    }
}

#[test]
fn newest_key_encrypts_and_older_keys_still_decrypt() {
    let keys = [7, 8].map(|byte| SecretKey::new(&[byte; KEY_BYTES]));
    let old = fixed_key_cipher();
    let new = Cipher::new(&keys, &counting_random_source());
    assert_eq!(new.decrypt(b"", &encrypt_to_vec(&old, b"", b"old")), Some(b"old".to_vec()));
    assert_eq!(old.decrypt(b"", &encrypt_to_vec(&new, b"", b"new")), None);
    let before = encrypt_to_vec(&old, b"", b"old");
    old.keys.write().push(keys[1].clone());
    assert_eq!(new.decrypt(b"", &encrypt_to_vec(&old, b"", b"new")), Some(b"new".to_vec()));
    assert_eq!(fixed_key_cipher().decrypt(b"", &encrypt_to_vec(&old, b"", b"new")), None);
    assert_eq!(old.decrypt(b"", &before), Some(b"old".to_vec()));
}

#[test]
fn equal_plaintexts_have_different_ciphertexts() {
    let cipher = fixed_key_cipher();
    assert_ne!(
        encrypt_to_vec(&cipher, b"", &[0; 40])[..40],
        encrypt_to_vec(&cipher, b"", &[0; 40])[..40]
    );
}

struct EncryptedEngineHarness {
    disk: Arc<MemoryDisk>,
    engine: EncryptedEngine,
}

fn encrypted_engine(engine: MemoryEngine) -> EncryptedEngine {
    EncryptedEngine { engine: Arc::new(engine), cipher: fixed_key_cipher() }
}

impl Harness for EncryptedEngineHarness {
    fn start() -> Self {
        let disk = MemoryDisk::new();
        EncryptedEngineHarness {
            engine: encrypted_engine(MemoryEngine::open(Arc::clone(&disk))),
            disk,
        }
    }

    fn engine(&self) -> &dyn Engine {
        &self.engine
    }

    fn crash_and_reopen(&mut self) {
        self.engine = encrypted_engine(MemoryEngine::open(Arc::clone(&self.disk)));
    }
}

conformance_tests!(EncryptedEngineHarness);

#[test]
fn record_with_flipped_bit_or_moved_to_another_key_is_reported_corrupt() {
    let location = (KeyspaceId(1), PartitionId(2));
    let key = Key::from("k");
    let version = Version { timestamp: Timestamp(5), incarnation: Incarnation(6) };
    let record = RowData::new(version, Some(Bytes::from_static(b"value")));
    let change = |key: &Key, value: Bytes| {
        let (keyspace, partition) = location;
        [RowChange { keyspace, partition, key: key.clone(), value: Some(value) }]
    };
    let EncryptedEngineHarness { engine, .. } = EncryptedEngineHarness::start();
    engine.create_keyspace(location.0).unwrap();
    let unencrypted = record_codec::encode(&key, &record);
    let read = |key: &Key| record_codec::decode(key, &engine.get(location, key).unwrap().unwrap());
    engine.engine.apply(&change(&key, unencrypted.clone()), Lsn(1)).unwrap();
    assert_eq!(read(&key), Ok(record.clone()), "a plaintext row must be readable");
    engine.apply(&change(&key, unencrypted), Lsn(2)).unwrap();
    assert_eq!(read(&key), Ok(record));
    let intact = engine.engine.get(location, &key).unwrap().unwrap();
    for bit in 0..intact.len() * 8 {
        let mut bytes = intact.to_vec();
        bytes[bit / 8] ^= 1 << (bit % 8);
        engine.engine.apply(&change(&key, bytes.into()), Lsn(3)).unwrap();
        assert!(read(&key).is_err(), "bit {bit}");
    }
    let other = Key::from("other");
    engine.engine.apply(&change(&other, intact), Lsn(4)).unwrap();
    assert_eq!(read(&other), Err(CorruptRecord::Encrypted));
}

#[test]
fn rewriting_plaintext_rows_encrypts_them() {
    let location = (KeyspaceId(1), PartitionId(2));
    let engine = Arc::new(MemoryEngine::open(MemoryDisk::new()));
    let version = Version { timestamp: Timestamp(5), incarnation: Incarnation(6) };
    let record = RowData::new(version, Some(Bytes::from_static(b"value")));
    let keys = ["a", "b", "c"].map(Key::from);
    let unencrypted = Store::new(engine.clone()).unwrap();
    let rows = keys
        .clone()
        .map(|key| (location.1, Row { keyspace: location.0, key, record: record.clone() }));
    unencrypted.publish_rows(Lsn(3), rows.into_iter(), Moment(0));
    unencrypted.freeze_memtable();
    while !unencrypted.flush_batch(10).unwrap().done {}
    let store = Store::new(Arc::new(EncryptedEngine {
        engine: engine.clone(),
        cipher: fixed_key_cipher(),
    }))
    .unwrap();
    let formats = || keys.clone().map(|key| engine.get(location, &key).unwrap().unwrap()[0]);
    assert_eq!(formats(), [1, 1, 1]);
    assert_eq!(store.rewrite_rows(location, None, 2).unwrap().as_ref(), Some(&keys[1]));
    assert_eq!(formats(), [FORMAT_ENCRYPTED, FORMAT_ENCRYPTED, 1]);
    assert_eq!(store.rewrite_rows(location, Some(&keys[1]), 2).unwrap(), None);
    assert_eq!(formats(), [FORMAT_ENCRYPTED; 3]);
    assert_eq!(
        keys.map(|key| store.read(location, &key).unwrap()),
        [(); 3].map(|()| Some(record.clone()))
    );
    assert_eq!(store.applied_lsn(), Lsn(3));
}
