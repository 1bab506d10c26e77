use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use tempfile::TempDir;

use super::*;
use crate::encryption::testing::counting_random_source;
use crate::files::testing::MemoryFiles;

const FIRST_KEY: &str = "00112233445566778899aabbccddeeff00112233445566778899AABBCCDDEEFF\n";
const SECOND_KEY: &str = "ffeeddccbbaa99887766554433221100ffeeddccbbaa99887766554433221100\n";

fn create_key_file(text: &str, mode: u32) -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("key");
    fs::write(&path, text).unwrap();
    fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
    (dir, path)
}

fn open_with_key_file(files: &MemoryFiles, text: &str) -> Result<Arc<Cipher>, DataKeyError> {
    let (_dir, path) = create_key_file(text, 0o600);
    load_cipher(files, Some(&path), &counting_random_source())
        .map(|cipher| cipher.expect("a key file was given"))
}

/// Returns a directory initialized with a key, and a ciphertext that was encrypted with it.
fn encrypted_directory() -> (MemoryFiles, Vec<u8>) {
    let files = MemoryFiles::default();
    let bytes = encrypt_sample_text(&open_with_key_file(&files, FIRST_KEY).unwrap());
    (files, bytes)
}

fn encrypt_sample_text(cipher: &Cipher) -> Vec<u8> {
    let mut bytes = b"text".to_vec();
    cipher.encrypt(b"", &mut bytes, 0);
    bytes
}

/// The data directory and key rotation state of a running node.
struct KeyRotationFixture {
    files: MemoryFiles,
    key_file: (TempDir, PathBuf),
    rotation: KeyRotation,
    now: Moment,
    /// The ciphertexts produced so far, one per poll.
    ciphertexts: Vec<Vec<u8>>,
}

impl KeyRotationFixture {
    fn start() -> KeyRotationFixture {
        let files = MemoryFiles::default();
        let key_file = create_key_file(FIRST_KEY, 0o600);
        let cipher = load_cipher(&files, Some(&key_file.1), &counting_random_source()).unwrap();
        let rotation = KeyRotation::default();
        let now = Moment::default();
        let ciphertexts = Vec::new();
        let files = files.with_cipher(cipher);
        let mut node = KeyRotationFixture { files, key_file, rotation, now, ciphertexts };
        assert_eq!(node.poll_key_rotation(), (1, None), "the first poll must rotate the key");
        node
    }

    /// Polls key rotation. Returns the index of the current data key and the rotation error, if
    /// any.
    fn poll_key_rotation(&mut self) -> (u32, Option<String>) {
        self.rotation.rotate_if_due(&self.files, &self.key_file.1, self.now);
        let ciphertext = encrypt_sample_text(self.files.cipher().unwrap());
        let key_index = u32::from_le_bytes(*ciphertext.last_chunk().unwrap());
        self.ciphertexts.push(ciphertext);
        (key_index, self.rotation.failure.clone())
    }

    fn write_key_file(&self, text: &str) {
        fs::write(&self.key_file.1, text).unwrap();
    }

    /// Asserts that a node started with this key file can decrypt every ciphertext.
    fn assert_decrypts_all(&self, files: &MemoryFiles, text: &str) {
        let after = open_with_key_file(files, text).unwrap();
        assert!(
            self.ciphertexts.iter().all(|ciphertext| decrypts_to_sample_text(&after, ciphertext))
        );
    }
}

fn decrypts_to_sample_text(cipher: &Cipher, bytes: &[u8]) -> bool {
    cipher.decrypt(b"", bytes).as_deref() == Some(b"text")
}

#[test]
fn each_start_adds_a_key_and_keeps_older_keys() {
    let (files, first) = encrypted_directory();
    let second = open_with_key_file(&files, FIRST_KEY).unwrap();
    assert!(decrypts_to_sample_text(&second, &first));
    let bytes = encrypt_sample_text(&second);
    assert_ne!(bytes.last_chunk::<4>(), first.last_chunk::<4>());
    let third = open_with_key_file(&files, FIRST_KEY).unwrap();
    assert!(decrypts_to_sample_text(&third, &first) && decrypts_to_sample_text(&third, &bytes));
}

#[test]
fn wrong_or_missing_key_is_distinguished_from_corruption() {
    let (files, _) = encrypted_directory();
    files.remove("data-keys.copy").unwrap();
    let before = files.file_contents(FILE_NAME);
    let wrong = open_with_key_file(&files, SECOND_KEY).unwrap_err();
    assert!(matches!(wrong, DataKeyError::WrongKey(_)), "{wrong}");
    let missing = load_cipher(&files, None, &counting_random_source()).unwrap_err();
    assert!(matches!(missing, DataKeyError::MissingKey), "{missing}");
    assert_eq!(
        (files.file_names(), files.file_contents(FILE_NAME)),
        (vec![FILE_NAME.to_owned()], before)
    );
    for bit in 0..files.file_contents(FILE_NAME).len() * 8 {
        let corrupt = files.copy();
        corrupt.edit_file(FILE_NAME, |bytes| bytes[bit / 8] ^= 1 << (bit % 8));
        let error = open_with_key_file(&corrupt, FIRST_KEY).unwrap_err();
        assert!(matches!(error, DataKeyError::Corrupt(_)), "bit {bit}: {error}");
    }
}

#[test]
fn plaintext_directory_stays_plaintext_without_key() {
    let files = MemoryFiles::default();
    assert!(load_cipher(&files, None, &counting_random_source()).unwrap().is_none());
    assert!(files.file_names().is_empty());
}

#[test]
fn one_restart_completes_key_file_rotation() {
    let (files, first) = encrypted_directory();
    let both = open_with_key_file(&files, &format!("{SECOND_KEY}{FIRST_KEY}")).unwrap();
    assert!(decrypts_to_sample_text(&both, &first));
    assert!(open_with_key_file(&files, FIRST_KEY).is_err());
    assert!(decrypts_to_sample_text(&open_with_key_file(&files, SECOND_KEY).unwrap(), &first));
}

#[test]
fn crash_while_adding_key_loses_no_keys() {
    for operations in 0..6 {
        for seed in 0..16 {
            let (files, first) = encrypted_directory();
            files.crash_after_operations(operations);
            let added = open_with_key_file(&files, FIRST_KEY)
                .ok()
                .map(|cipher| encrypt_sample_text(&cipher));
            let after = open_with_key_file(&files.after_power_loss(seed), FIRST_KEY).unwrap();
            assert!(decrypts_to_sample_text(&after, &first), "{operations} {seed}");
            assert!(
                added.is_none_or(|added| decrypts_to_sample_text(&after, &added)),
                "{operations} {seed}"
            );
        }
    }
}

#[test]
fn running_node_rotates_data_key_daily() {
    let mut node = KeyRotationFixture::start();
    let day = ROTATION_INTERVAL;
    let second = Duration::from_secs(1);
    let times = [second, day - second, day, day + second, day * 2 - second, day * 2];
    let key_indexes = times.map(|time| {
        node.now = Moment::default() + time;
        node.poll_key_rotation()
    });
    assert_eq!(key_indexes, [1, 1, 2, 2, 2, 3].map(|key_index| (key_index, None)));
    node.assert_decrypts_all(&node.files, FIRST_KEY);
}

#[test]
fn key_file_is_rotated_without_restart() {
    let mut node = KeyRotationFixture::start();
    let before = node.files.file_contents(FILE_NAME);
    let both = format!("{SECOND_KEY}{FIRST_KEY}");
    let chmod = |node: &KeyRotationFixture, mode| {
        fs::set_permissions(&node.key_file.1, Permissions::from_mode(mode)).unwrap();
    };
    node.write_key_file(&format!("{SECOND_KEY}\n"));
    let (key_index, error) = node.poll_key_rotation();
    assert!(key_index == 1 && error.unwrap().contains("encrypted with a different key"));
    node.write_key_file(&both);
    chmod(&node, 0o604);
    let (key_index, error) = node.poll_key_rotation();
    assert!(key_index == 1 && error.unwrap().contains("accessible to other users"));
    assert_eq!(
        node.files.file_contents(FILE_NAME),
        before,
        "an unusable key file must not change the data keys"
    );
    // Fixing the permissions changes neither the key file's mtime nor its size. The next poll
    // rotates the key anyway, because the previous attempt failed.
    chmod(&node, 0o600);
    assert_eq!(node.poll_key_rotation(), (2, None));
    assert!(open_with_key_file(&node.files.copy(), FIRST_KEY).is_err());
    node.write_key_file(SECOND_KEY);
    assert_eq!(node.poll_key_rotation(), (3, None));
    node.assert_decrypts_all(&node.files, SECOND_KEY);
}

#[test]
fn crash_during_key_file_rotation_loses_no_keys() {
    let both = format!("{SECOND_KEY}{FIRST_KEY}");
    for operations in 0..=12 {
        for seed in 0..16 {
            let mut node = KeyRotationFixture::start();
            node.write_key_file(&both);
            node.files.crash_after_operations(operations);
            let is_done = node.poll_key_rotation() == (2, None);
            assert_eq!(is_done, operations == 12, "{:?}", node.rotation.failure);
            node.assert_decrypts_all(&node.files.after_power_loss(seed), &both);
        }
    }
}

#[test]
fn deleted_data_keys_are_restored_from_memory() {
    let mut node = KeyRotationFixture::start();
    node.files.remove(FILE_NAME).unwrap();
    node.files.remove("data-keys.copy").unwrap();
    node.now = node.now + ROTATION_INTERVAL;
    assert_eq!(node.poll_key_rotation(), (2, None));
    node.assert_decrypts_all(&node.files, FIRST_KEY);
}

#[test]
fn invalid_key_file_is_rejected_without_leaking_contents() {
    let non_hex = FIRST_KEY.replace('7', "+");
    let trailing_text = format!("{FIRST_KEY}secret");
    let cases = [
        ("", 0o600, "64 hexadecimal digits"),
        (&FIRST_KEY[1..], 0o600, "64 hexadecimal digits"),
        (non_hex.as_str(), 0o600, "64 hexadecimal digits"),
        (trailing_text.as_str(), 0o600, "64 hexadecimal digits"),
        (FIRST_KEY, 0o604, "accessible to other users"),
        (FIRST_KEY, 0o620, "accessible to other users"),
    ];
    for (text, mode, reason) in cases {
        let (_dir, path) = create_key_file(text, mode);
        let files = MemoryFiles::default();
        let error = load_cipher(&files, Some(&path), &counting_random_source()).unwrap_err();
        let error = error.to_string();
        assert!(error.contains(reason) && !error.contains("secret"), "{text:?}: {error}");
        assert!(
            error.contains("--encryption-key-file") && files.file_names().is_empty(),
            "{error}"
        );
    }
    let absent =
        load_cipher(&MemoryFiles::default(), Some(Path::new("/absent")), &counting_random_source());
    assert!(
        absent.unwrap_err().to_string().contains("--encryption-key-file /absent: No such file")
    );
}
