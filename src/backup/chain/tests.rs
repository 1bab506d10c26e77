use coterie_core::cluster::system::fixtures::state_after_commands;
use coterie_core::types::{Key, RowData, Version};
use tempfile::TempDir;

use super::*;
use crate::chunk::ChunkWriter;
use crate::encryption::BackupKeys;
use crate::manifest::{BackupKeyspace, encode_document, pack_file_name};
use crate::pack::{PackWriter, store_bundle_index};

/// Returns a manifest of the keyspace `default`. Each part is given by its `since` and `through`.
fn manifest(name: &str, parts: &[(Option<u64>, u64)]) -> Manifest {
    let keyspace = state_after_commands([]).keyspace_named("default").unwrap().clone();
    let mut manifest = Manifest { has_users: true, ..Manifest::default() };
    manifest.summary.name = name.to_owned();
    manifest.summary.cluster_id = "1".to_owned();
    manifest.summary.completed_ms = Some(1);
    manifest.summary.keyspaces = vec![keyspace.name.clone()];
    for (partition, &(since, through)) in (0..).zip(parts) {
        let keyspace = keyspace.name.clone();
        manifest.parts.push(BackupPart {
            keyspace,
            partition,
            since,
            through,
            ..Default::default()
        });
    }
    manifest.keyspaces = vec![BackupKeyspace { keyspace, restoring_from: None }];
    manifest
}

struct Destination {
    repository: BackupRepository,
    _dir: TempDir,
}

impl Destination {
    fn new() -> Destination {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_str().unwrap();
        let repository = BackupRepository::open(path, BackupKeys::default()).unwrap();
        Destination { repository, _dir: dir }
    }

    fn encode_chunk(&self, backup: &str, file: String) -> (BackupChunk, Vec<u8>) {
        let mut writer = ChunkWriter::default();
        writer.add_row(&Key::from("k"), &RowData::new(Version::NONE, None));
        writer.finish(backup, file, &self.repository.keys, || 1)
    }

    fn store_manifest(&self, manifest: &Manifest) {
        let name = object_name(&manifest.summary.name, MANIFEST_FILE);
        let mut document = json!(manifest);
        document["users"] = json!({});
        let file = encode_document(&document, &name, &self.repository.keys, || 1);
        self.repository.store.put(&name, &file).unwrap();
    }

    /// Stores a backup with one row in each part, in a pack.
    fn add(&self, name: &str, base: &str, parts: &[(Option<u64>, u64)]) {
        let mut manifest = manifest(name, parts);
        let mut pack = PackWriter::default();
        for part in &mut manifest.parts {
            let (chunk, bytes) = self.encode_chunk(name, pack_file_name(1));
            part.chunks.push(BackupChunk { offset: Some(pack.add_chunk(bytes)), ..chunk });
            part.rows = 1;
        }
        pack.store(&self.repository, &pack_of(name), &manifest.parts, || 1).unwrap();
        manifest.summary.row_count = parts.len() as u64;
        manifest.summary.base = base.to_owned();
        manifest.bases = self.check(base).ok().map(|(_, checked)| checked);
        self.store_manifest(&manifest);
    }

    fn check(&self, name: &str) -> Result<(Manifest, CheckedChain), RepositoryError> {
        check_chain(&self.repository, &Lineage::of(&self.repository.list_backups()?, name)?)
    }

    fn broken_backups(&self) -> Vec<String> {
        let backups = check_backups(&self.repository).unwrap().into_values();
        backups.filter(|it| !it.error_message.is_empty()).map(|it| it.name).collect()
    }
}

fn pack_of(backup: &str) -> String {
    object_name(backup, &pack_file_name(1))
}

#[test]
fn partition_is_read_from_its_latest_full_copy_on() {
    let destination = Destination::new();
    destination.add("a", "", &[(None, 10); 4]);
    destination.add("b", "a", &[(Some(10), 20), (None, 20)]);
    destination.add("c", "b", &[(Some(19), 30), (Some(20), 30)]);
    let directories = Directories::new(&destination.repository, 3).unwrap();
    let mut parts = ChainParts::default();
    for name in ["a", "b", "c"] {
        directories.add_backup(&mut parts, name).unwrap();
    }
    let backups = |chain: &PartChain| chain.files().map(|file| &file[..1]).collect::<String>();
    assert_eq!(Vec::from_iter(parts.of("default").iter().map(backups)), ["abc", "bc"]);
    assert_eq!(verify(&destination.repository, "c", 9).unwrap().row_count, 5);
}

#[test]
fn gap_breaks_a_partition_until_its_next_full_copy() {
    let destination = Destination::new();
    destination.add("a", "", &[(None, 10)]);
    destination.add("b", "a", &[(Some(11), 20)]);
    destination.add("c", "b", &[(Some(20), 30)]);
    destination.add("d", "c", &[(None, 40)]);
    destination.add("e", "", &[(Some(0), 50)]);
    assert_eq!(destination.broken_backups(), ["b", "c", "e"]);
    assert!(matches!(verify(&destination.repository, "c", 9), Err(RepositoryError::Gap { .. })));
    let base = manifest("a", &[(None, 10)]);
    assert!(check_continuity(&manifest("b", &[(Some(11), 20)]), &base).is_err());
    assert!(check_continuity(&manifest("b", &[(Some(10), 20)]), &base).is_ok());
}

#[test]
fn check_reads_the_manifests_of_bases_only_if_their_files_have_changed() {
    let destination = Destination::new();
    let store = &destination.repository.store;
    destination.add("0", "", &[(None, 0)]);
    for number in 1..=2 * MAX_SEPARATE_LISTINGS as u64 {
        destination.add(&number.to_string(), &(number - 1).to_string(), &[(Some(0), number)]);
    }
    let lineage = Lineage::of(&destination.repository.list_backups().unwrap(), "16").unwrap();
    let check = || check_chain(&destination.repository, &lineage);

    let original = store.get("3/manifest.json", u64::MAX).unwrap();
    store.put("3/manifest.json", &vec![b' '; original.len()]).unwrap();
    assert_eq!(check().unwrap().1.chunks, 17, "the manifest is not read");
    store.put("3/manifest.json", &original).unwrap();

    store.put(&object_name("3", &pack_file_name(2)), b"of an abandoned task").unwrap();
    assert_eq!(check().unwrap().1.chunks, 17);
    for backup in ["16", "5"] {
        let pack = store.get(&pack_of(backup), u64::MAX).unwrap();
        store.put(&pack_of(backup), &pack[..9]).unwrap();
        assert!(matches!(check(), Err(RepositoryError::File { .. })), "{backup}");
        store.delete(&pack_of(backup)).unwrap();
        assert!(matches!(check(), Err(RepositoryError::DataFileMissing(_))), "{backup}");
        store.put(&pack_of(backup), &pack).unwrap();
    }
}

#[test]
fn bundle_is_listed_verified_and_deleted_as_one_file() {
    let destination = Destination::new();
    let repository = &destination.repository;
    let store = &repository.store;
    let file = "bundles/default.0.1f.2";
    let chunks = [0, 1, 2].map(|number| {
        let (chunk, bytes) = destination.encode_chunk("b", format!("{file}/{number}"));
        store.put(&object_name("b", &chunk.file), &bytes).unwrap();
        chunk
    });
    let bundle = store_bundle_index(repository, "b", file.to_owned(), &chunks, || 1).unwrap();
    let name = object_name("b", file);
    assert_eq!(store.list("b/").unwrap(), ObjectSizes::from([(name.clone(), bundle.bytes)]));

    let verify_with = |entry: BackupChunk| {
        let mut manifest = manifest("b", &[(None, 1)]);
        manifest.summary.row_count = entry.rows;
        manifest.parts[0].rows = entry.rows;
        manifest.parts[0].chunks = vec![entry];
        destination.store_manifest(&manifest);
        verify(repository, "b", 9)
    };
    assert_eq!(verify_with(bundle.clone()).unwrap().row_count, 3);
    assert!(verify_with(BackupChunk { sha256: Sha256::digest(b""), ..bundle.clone() }).is_err());
    assert!(verify_with(BackupChunk { rows: 2, ..bundle.clone() }).is_err());
    store.delete(&object_name("b", &chunks[1].file)).unwrap();
    assert!(verify_with(bundle).is_err());

    repository.delete_file(&name).unwrap();
    assert!(store.list("b/bundles/").unwrap().is_empty());
}
