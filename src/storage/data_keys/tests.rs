use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use tempfile::TempDir;

use super::*;
use crate::storage::encryption::tests::random;
use crate::storage::files::testing::MemoryFiles;

const FIRST: &str = "00112233445566778899aabbccddeeff00112233445566778899AABBCCDDEEFF\n";
const SECOND: &str = "ffeeddccbbaa99887766554433221100ffeeddccbbaa99887766554433221100\n";

fn key_file(text: &str, mode: u32) -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("key");
    fs::write(&path, text).unwrap();
    fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
    (dir, path)
}

fn open_with(files: &MemoryFiles, text: &str) -> Result<Arc<Cipher>, String> {
    let (_dir, path) = key_file(text, 0o600);
    open(files, Some(&path), &random()).map(|cipher| cipher.expect("there is a key"))
}

/// A directory that was opened with a key, and a piece that was encrypted there.
fn begun() -> (MemoryFiles, Vec<u8>) {
    let files = MemoryFiles::default();
    let bytes = piece(&open_with(&files, FIRST).unwrap());
    (files, bytes)
}

fn piece(cipher: &Cipher) -> Vec<u8> {
    let mut bytes = b"text".to_vec();
    cipher.encrypt(b"", &mut bytes, 0);
    bytes
}

/// The directory of a node that runs, and what the node looks after.
struct Running {
    files: MemoryFiles,
    key_file: (TempDir, PathBuf),
    upkeep: Upkeep,
    now: Moment,
    /// Pieces that were encrypted on the way.
    pieces: Vec<Vec<u8>>,
}

impl Running {
    fn start() -> Running {
        let files = MemoryFiles::default();
        let key_file = key_file(FIRST, 0o600);
        let cipher = open(&files, Some(&key_file.1), &random()).unwrap();
        let upkeep = Upkeep::default();
        let now = Moment::default();
        let pieces = Vec::new();
        let files = files.encrypted_by(cipher);
        let mut running = Running { files, key_file, upkeep, now, pieces };
        assert_eq!(running.look(), (1, None), "the key file may have changed since the start");
        running
    }

    /// Looks after the keys; the number of the present one, and why there is no newer one.
    fn look(&mut self) -> (u32, Option<String>) {
        self.upkeep.look(&self.files, &self.key_file.1, self.now);
        let piece = piece(self.files.cipher().unwrap());
        let number = u32::from_le_bytes(*piece.last_chunk().unwrap());
        self.pieces.push(piece);
        (number, self.upkeep.failure.clone())
    }

    fn write(&self, text: &str) {
        fs::write(&self.key_file.1, text).unwrap();
    }

    /// Checks that a node which starts with this key file reads all pieces.
    fn check(&self, files: &MemoryFiles, text: &str) {
        let after = open_with(files, text).unwrap();
        assert!(self.pieces.iter().all(|piece| decrypts(&after, piece)));
    }
}

fn decrypts(cipher: &Cipher, bytes: &[u8]) -> bool {
    cipher.decrypt(b"", bytes).as_deref() == Some(b"text")
}

#[test]
fn each_start_has_a_key_of_its_own_and_all_earlier_ones() {
    let (files, first) = begun();
    let second = open_with(&files, FIRST).unwrap();
    assert!(decrypts(&second, &first));
    let bytes = piece(&second);
    assert_ne!(bytes.last_chunk::<4>(), first.last_chunk::<4>());
    let third = open_with(&files, FIRST).unwrap();
    assert!(decrypts(&third, &first) && decrypts(&third, &bytes));
}

#[test]
fn a_wrong_or_missing_key_is_told_from_damage_and_changes_nothing() {
    let (files, _) = begun();
    let before = files.bytes(NAME);
    let wrong = open_with(&files, SECOND).unwrap_err();
    assert!(wrong.contains("encrypted with another key"), "{wrong}");
    let missing = open(&files, None, &random()).unwrap_err();
    assert!(missing.contains("give the key by --encryption-key-file"), "{missing}");
    assert_eq!((files.names(), files.bytes(NAME)), (vec![NAME.to_owned()], before));
    for bit in 0..files.bytes(NAME).len() * 8 {
        let damaged = files.copy();
        damaged.edit(NAME, |bytes| bytes[bit / 8] ^= 1 << (bit % 8));
        let error = open_with(&damaged, FIRST).unwrap_err();
        assert!(error.contains("is damaged"), "bit {bit}: {error}");
    }
}

#[test]
fn a_directory_in_clear_stays_so_without_a_key() {
    let files = MemoryFiles::default();
    assert!(open(&files, None, &random()).unwrap().is_none());
    assert!(files.names().is_empty());
}

#[test]
fn a_key_file_is_replaced_in_one_start() {
    let (files, first) = begun();
    let both = open_with(&files, &format!("{SECOND}{FIRST}")).unwrap();
    assert!(decrypts(&both, &first));
    assert!(open_with(&files, FIRST).is_err());
    assert!(decrypts(&open_with(&files, SECOND).unwrap(), &first));
}

#[test]
fn a_crash_while_a_key_is_added_loses_none() {
    for operations in 0..6 {
        for seed in 0..16 {
            let (files, first) = begun();
            files.crash_after(operations);
            let added = open_with(&files, FIRST).ok().map(|cipher| piece(&cipher));
            let after = open_with(&files.power_loss(seed), FIRST).unwrap();
            assert!(decrypts(&after, &first), "{operations} {seed}");
            assert!(added.is_none_or(|added| decrypts(&after, &added)), "{operations} {seed}");
        }
    }
}

#[test]
fn a_node_that_runs_takes_another_key_once_a_day() {
    let mut running = Running::start();
    let day = DATA_KEY_TIME;
    let second = Duration::from_secs(1);
    let times = [second, day - second, day, day + second, day * 2 - second, day * 2];
    let numbers = times.map(|time| {
        running.now = Moment::default() + time;
        running.look()
    });
    assert_eq!(numbers, [1, 1, 2, 2, 2, 3].map(|number| (number, None)));
    running.check(&running.files, FIRST);
}

#[test]
fn a_key_file_is_replaced_while_the_node_runs() {
    let mut running = Running::start();
    let before = running.files.bytes(NAME);
    let both = format!("{SECOND}{FIRST}");
    let allow = |running: &Running, mode| {
        fs::set_permissions(&running.key_file.1, Permissions::from_mode(mode)).unwrap();
    };
    running.write(&format!("{SECOND}\n"));
    let (number, why) = running.look();
    assert!(number == 1 && why.unwrap().contains("encrypted with another key"));
    running.write(&both);
    allow(&running, 0o604);
    let (number, why) = running.look();
    assert!(number == 1 && why.unwrap().contains("others may read"));
    assert_eq!(running.files.bytes(NAME), before, "a file that cannot be used changes nothing");
    // Neither its time nor its length tells that it can be used now.
    allow(&running, 0o600);
    assert_eq!(running.look(), (2, None));
    assert!(open_with(&running.files.copy(), FIRST).is_err());
    running.write(SECOND);
    assert_eq!(running.look(), (3, None));
    running.check(&running.files, SECOND);
}

#[test]
fn a_crash_while_the_key_file_is_replaced_loses_no_key() {
    let both = format!("{SECOND}{FIRST}");
    for operations in 0..7 {
        for seed in 0..16 {
            let mut running = Running::start();
            running.write(&both);
            running.files.crash_after(operations);
            let is_done = running.look() == (2, None);
            assert_eq!(is_done, operations == 6, "{:?}", running.upkeep.failure);
            running.check(&running.files.power_loss(seed), &both);
        }
    }
}

#[test]
fn keys_that_were_lost_from_the_disk_come_back_from_memory() {
    let mut running = Running::start();
    running.files.remove(NAME).unwrap();
    running.now = running.now + DATA_KEY_TIME;
    assert_eq!(running.look(), (2, None));
    running.check(&running.files, FIRST);
}

#[test]
fn unusable_key_files_are_refused_without_showing_what_they_hold() {
    let signs = FIRST.replace('7', "+");
    let more = format!("{FIRST}secret");
    let cases = [
        ("", 0o600, "64 hexadecimal digits"),
        (&FIRST[1..], 0o600, "64 hexadecimal digits"),
        (signs.as_str(), 0o600, "64 hexadecimal digits"),
        (more.as_str(), 0o600, "64 hexadecimal digits"),
        (FIRST, 0o604, "others may read"),
        (FIRST, 0o620, "others may read"),
    ];
    for (text, mode, reason) in cases {
        let (_dir, path) = key_file(text, mode);
        let files = MemoryFiles::default();
        let error = open(&files, Some(&path), &random()).unwrap_err();
        assert!(error.contains(reason) && !error.contains("secret"), "{text:?}: {error}");
        assert!(error.contains("--encryption-key-file") && files.names().is_empty(), "{error}");
    }
    let absent = open(&MemoryFiles::default(), Some(Path::new("/absent")), &random());
    assert!(absent.unwrap_err().contains("--encryption-key-file /absent: No such file"));
}
