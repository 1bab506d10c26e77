use std::sync::atomic::{AtomicU64, Ordering};

use proptest::prelude::*;

use super::*;
use crate::storage::engine::conformance::{Harness, conformance_tests};
use crate::storage::memory::{MemoryDisk, MemoryEngine};
use crate::storage::record_codec::{self, CorruptRecord};
use crate::storage::store::Store;
use crate::types::{Incarnation, Moment, PartitionId, Record, Row, Timestamp, Version};

/// Numbers that never come twice.
pub(crate) fn random() -> Random {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    Arc::new(|| NEXT.fetch_add(1, Ordering::Relaxed))
}

/// A cipher with the key that all tests share.
pub(crate) fn cipher() -> Arc<Cipher> {
    Arc::new(Cipher::new(&[[7; KEY_BYTES]], &random()))
}

fn encrypted(cipher: &Cipher, place: &[u8], text: &[u8]) -> Vec<u8> {
    let mut bytes = text.to_vec();
    cipher.encrypt(place, &mut bytes, 0);
    bytes
}

proptest! {
    #[test]
    fn bytes_come_back_at_their_place_and_with_their_key_only(
        before in proptest::collection::vec(any::<u8>(), 0..30),
        text in proptest::collection::vec(any::<u8>(), 0..300),
        place in any::<[u8; 5]>(),
        elsewhere in any::<[u8; 5]>(),
    ) {
        let mut bytes = [&before[..], &text].concat();
        cipher().encrypt(&place, &mut bytes, before.len());
        prop_assert_eq!(&bytes[..before.len()], &before[..]);
        let encrypted = &bytes[before.len()..];
        prop_assert_eq!(encrypted.len(), text.len() + ADDED_BYTES);
        prop_assert_eq!(cipher().decrypt(&place, encrypted), Some(text));
        prop_assert!(place == elsewhere || cipher().decrypt(&elsewhere, encrypted).is_none());
        let other = Cipher::new(&[[8; KEY_BYTES]], &random());
        prop_assert_eq!(other.decrypt(&place, encrypted), None);
    }
}

#[test]
fn every_flipped_bit_and_every_cut_is_refused() {
    let sound = encrypted(&cipher(), b"here", b"some text");
    for bit in 0..sound.len() * 8 {
        let mut bytes = sound.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(cipher().decrypt(b"here", &bytes), None, "bit {bit}");
    }
    for len in 0..sound.len() {
        assert_eq!(cipher().decrypt(b"here", &sound[..len]), None, "{len} bytes");
    }
}

#[test]
fn the_last_key_encrypts_and_earlier_ones_still_decrypt() {
    let keys = [[7; KEY_BYTES], [8; KEY_BYTES]];
    let old = cipher();
    let new = Cipher::new(&keys, &random());
    assert_eq!(new.decrypt(b"", &encrypted(&old, b"", b"old")), Some(b"old".to_vec()));
    assert_eq!(old.decrypt(b"", &encrypted(&new, b"", b"new")), None);
    let before = encrypted(&old, b"", b"old");
    old.keys.write().push(keys[1]);
    assert_eq!(new.decrypt(b"", &encrypted(&old, b"", b"new")), Some(b"new".to_vec()));
    assert_eq!(cipher().decrypt(b"", &encrypted(&old, b"", b"new")), None);
    assert_eq!(old.decrypt(b"", &before), Some(b"old".to_vec()));
}

#[test]
fn equal_texts_look_different() {
    let cipher = cipher();
    assert_ne!(encrypted(&cipher, b"", &[0; 40])[..40], encrypted(&cipher, b"", &[0; 40])[..40]);
}

struct Encrypted {
    disk: Arc<MemoryDisk>,
    engine: EncryptedEngine,
}

fn over(engine: MemoryEngine) -> EncryptedEngine {
    EncryptedEngine { engine: Arc::new(engine), cipher: cipher() }
}

impl Harness for Encrypted {
    fn start() -> Self {
        let disk = MemoryDisk::new();
        Encrypted { engine: over(MemoryEngine::open(Arc::clone(&disk))), disk }
    }

    fn engine(&self) -> &dyn Engine {
        &self.engine
    }

    fn crash(&mut self) {
        self.engine = over(MemoryEngine::open(Arc::clone(&self.disk)));
    }
}

conformance_tests!(Encrypted);

#[test]
fn a_record_is_found_damaged_after_every_flipped_bit_and_under_another_key() {
    let place = (KeyspaceId(1), PartitionId(2));
    let key = Key::from("k");
    let version = Version { timestamp: Timestamp(5), incarnation: Incarnation(6) };
    let record = Record::new(version, Some(Bytes::from_static(b"value")));
    let change = |key: &Key, value: Bytes| {
        let (keyspace, partition) = place;
        [Change { keyspace, partition, key: key.clone(), value: Some(value) }]
    };
    let Encrypted { engine, .. } = Encrypted::start();
    engine.create_keyspace(place.0).unwrap();
    let clear = record_codec::encode(&key, &record);
    let read = |key: &Key| record_codec::decode(key, &engine.get(place, key).unwrap().unwrap());
    engine.engine.apply(&change(&key, clear.clone()), Lsn(1)).unwrap();
    assert_eq!(read(&key), Ok(record.clone()), "stored in clear");
    engine.apply(&change(&key, clear), Lsn(2)).unwrap();
    assert_eq!(read(&key), Ok(record));
    let sound = engine.engine.get(place, &key).unwrap().unwrap();
    for bit in 0..sound.len() * 8 {
        let mut bytes = sound.to_vec();
        bytes[bit / 8] ^= 1 << (bit % 8);
        engine.engine.apply(&change(&key, bytes.into()), Lsn(3)).unwrap();
        assert!(read(&key).is_err(), "bit {bit}");
    }
    let other = Key::from("other");
    engine.engine.apply(&change(&other, sound), Lsn(4)).unwrap();
    assert_eq!(read(&other), Err(CorruptRecord::Encrypted));
}

#[test]
fn old_rows_are_encrypted_when_they_are_written_anew() {
    let place = (KeyspaceId(1), PartitionId(2));
    let engine = Arc::new(MemoryEngine::open(MemoryDisk::new()));
    let version = Version { timestamp: Timestamp(5), incarnation: Incarnation(6) };
    let record = Record::new(version, Some(Bytes::from_static(b"value")));
    let keys = ["a", "b", "c"].map(Key::from);
    let clear = Store::new(engine.clone()).unwrap();
    let rows =
        keys.clone().map(|key| (place.1, Row { keyspace: place.0, key, record: record.clone() }));
    clear.publish(Lsn(3), rows.into_iter(), Moment(0));
    clear.freeze();
    while !clear.feed(10).unwrap().done {}
    let store =
        Store::new(Arc::new(EncryptedEngine { engine: engine.clone(), cipher: cipher() })).unwrap();
    let formats = || keys.clone().map(|key| engine.get(place, &key).unwrap().unwrap()[0]);
    assert_eq!(formats(), [1, 1, 1]);
    assert_eq!(store.rewrite(place, None, 2).unwrap().as_ref(), Some(&keys[1]));
    assert_eq!(formats(), [FORMAT_ENCRYPTED, FORMAT_ENCRYPTED, 1]);
    assert_eq!(store.rewrite(place, Some(&keys[1]), 2).unwrap(), None);
    assert_eq!(formats(), [FORMAT_ENCRYPTED; 3]);
    assert_eq!(
        keys.map(|key| store.read(place, &key).unwrap()),
        [(); 3].map(|()| Some(record.clone()))
    );
    assert_eq!(store.applied_lsn(), Lsn(3));
}
