use std::sync::Arc;

use coterie_core::types::sealing::SecretKey;
use serde_json::json;

use super::selection::resolve_backup_name;
use super::*;
use crate::Backup;
use crate::encryption::BackupKeys;
use crate::manifest::{Manifest, encode_document};

const MINUTE_MS: u64 = 60_000;

/// Builds a catalog from tuples of a backup's name, its base backup and its completion time. A
/// completion time of 0 marks the backup as incomplete.
fn build_catalog(all: &[(&str, Option<&str>, u64)]) -> BackupCatalog {
    let summary = |(name, base, completed_ms): &(&str, Option<&str>, u64)| Backup {
        name: (*name).to_owned(),
        cluster_id: "1".to_owned(),
        started_ms: 1,
        completed_ms: Some(*completed_ms).filter(|completed_ms| *completed_ms > 0),
        base: base.unwrap_or_default().to_owned(),
        ..Backup::default()
    };
    all.iter().map(|entry| (entry.0.to_owned(), summary(entry))).collect()
}

fn unreadable_backup(name: &str, error: &str) -> (String, Backup) {
    let name = name.to_owned();
    let error = error.to_owned();
    (name.clone(), Backup { name, error_message: error, ..Backup::default() })
}

#[test]
fn backup_name_encodes_the_time() {
    assert_eq!(backup_name_for_time(1_798_246_443_999), "20261226t005403z");
}

#[test]
fn backup_lineage_fails_if_a_base_backup_is_missing() {
    let mut all = build_catalog(&[
        ("a", None, 1),
        ("b", Some("a"), 2),
        ("c", Some("b"), 3),
        ("d", Some("c"), 0),
        ("e", Some("gone"), 5),
        ("f", Some("f"), 6),
        ("g", Some("damaged"), 7),
    ]);
    all.extend([unreadable_backup("damaged", "it is corrupt")]);
    assert_eq!(backup_lineage(&all, "c").unwrap(), ["c", "b", "a"]);
    for (name, expected) in [
        ("d", "\"d\" is incomplete"),
        ("e", "backup \"gone\" does not exist"),
        ("f", "has a cycle"),
        ("g", "it is corrupt"),
        // An empty name must be reported as a missing backup, although an empty `base` means
        // "no base backup". The case matters because a manifest could contain an empty name.
        ("", "backup \"\" does not exist"),
    ] {
        let error = backup_lineage(&all, name).unwrap_err().to_string();
        assert!(error.contains(expected), "{name}: {error}");
    }
}

#[test]
fn empty_name_selects_latest_complete_and_readable_backup() {
    let mut all = build_catalog(&[("a", None, 1), ("b", None, 0)]);
    assert_eq!(resolve_backup_name(&all, "", "1", 9).unwrap(), ("a", String::new()));
    all.extend([unreadable_backup("c", "c is corrupt")]);
    let expected = "skipped unreadable backups: c is corrupt";
    assert_eq!(resolve_backup_name(&all, "", "1", 9).unwrap(), ("a", expected.to_owned()));
    all.remove("a");
    assert!(
        resolve_backup_name(&all, "", "1", 9)
            .unwrap_err()
            .to_string()
            .ends_with("readable backup found: c is corrupt")
    );
}

#[test]
fn empty_name_never_guesses_between_clusters_or_trusts_a_future_date() {
    let mut all = build_catalog(&[("a", None, 1), ("b", None, 2)]);
    all.get_mut("b").unwrap().cluster_id = "2".to_owned();
    let resolve = |all: &BackupCatalog, cluster| {
        resolve_backup_name(all, "", cluster, 9).map(|(name, _)| name.to_owned())
    };
    assert_eq!(resolve(&all, "1").unwrap(), "a");
    assert_eq!(resolve(&all, "2").unwrap(), "b");
    assert!(matches!(resolve(&all, "3"), Err(RepositoryError::SeveralClusters(_))));
    all.get_mut("a").unwrap().started_ms = u64::MAX;
    assert!(matches!(resolve(&all, "1"), Err(RepositoryError::DatedInFuture(_))));
}

#[test]
fn time_needs_a_zone_and_keeps_its_milliseconds() {
    let unix_ms = 1_798_246_443_120;
    assert_eq!(parse_time(&format_time(unix_ms)), Some(unix_ms));
    assert_eq!(parse_time("2026-12-26 02:54:03.12+02:00"), Some(unix_ms));
    for text in ["2026-12-26", "2026-12-26T00:54:03", "1969-01-01T00:00:00Z", "12:00", "é Z"] {
        assert_eq!(parse_time(text), None, "{text}");
    }
}

fn name_at(minute: u64) -> String {
    scheduled_backup_name(minute * MINUTE_MS, "1")
}

/// Returns a backup of `default` for each minute, which takes a second. Every third is full.
fn scheduled(minutes: std::ops::Range<u64>) -> BackupCatalog {
    let backup = |minute: u64| Backup {
        name: name_at(minute),
        cluster_id: "1".to_owned(),
        started_ms: minute * MINUTE_MS,
        completed_ms: Some(minute * MINUTE_MS + 1000),
        base: if minute.is_multiple_of(3) { String::new() } else { name_at(minute - 1) },
        keyspaces: vec!["default".to_owned()],
        ..Backup::default()
    };
    minutes.map(|minute| (name_at(minute), backup(minute))).collect()
}

fn entry(all: &mut BackupCatalog, minute: u64) -> &mut Backup {
    all.get_mut(&name_at(minute)).unwrap()
}

/// Makes the manifest of a backup unreadable, but not its start file.
fn break_manifest(backup: &mut Backup) {
    backup.completed_ms = None;
    backup.error_message = "503".to_owned();
}

fn select_at(all: &BackupCatalog, at_ms: u64) -> Result<String, RepositoryError> {
    let now_ms = 100 * MINUTE_MS;
    let query = BackupQuery { cluster_id: "1", at_ms: Some(at_ms), now_ms, ..Default::default() };
    select_backup(all, &query).map(|selection| selection.backup.name.clone())
}

fn plan(all: &BackupCatalog, keep: usize, keep_for_ms: u64) -> RetentionPlan {
    let policy = RetentionPolicy { cluster_id: "1", keep, keep_for_ms, now_ms: 9 * MINUTE_MS };
    plan_retention(all, &policy)
}

#[test]
fn skipped_incomplete_backup_is_reported_with_its_other_keyspaces() {
    let mut all = scheduled(0..2);
    entry(&mut all, 1).completed_ms = None;
    entry(&mut all, 1).keyspaces.push("orders".to_owned());
    let note = |keyspaces: &[String], at_ms| {
        select_backup(&all, &BackupQuery { keyspaces, at_ms, ..Default::default() }).unwrap().note
    };
    assert!(note(&[], None).ends_with("lacks: orders"));
    assert!(note(&["default".to_owned()], None).ends_with("incomplete"));
    assert_eq!(note(&["users".to_owned()], None), "");
    assert_eq!(note(&[], Some(MINUTE_MS - 1)), "");
}

#[test]
fn time_selects_the_last_backup_of_this_cluster_that_was_complete() {
    let mut all = scheduled(0..4);
    entry(&mut all, 0).cluster_id = "2".to_owned();
    assert_eq!(select_at(&all, 2 * MINUTE_MS + 999).unwrap(), name_at(1));
    assert_eq!(select_at(&all, 2 * MINUTE_MS + 1000).unwrap(), name_at(2));
    assert!(matches!(select_at(&all, MINUTE_MS), Err(RepositoryError::NoBackupAt { .. })));
}

#[test]
fn time_never_falls_back_from_an_unreadable_backup() {
    let is_rejected = |all: &BackupCatalog, minute| {
        let selected = select_at(all, minute * MINUTE_MS + 5000);
        matches!(selected, Err(RepositoryError::UnreadableCandidate { .. }))
    };
    let mut all = scheduled(0..4);
    break_manifest(entry(&mut all, 2));
    assert_eq!([1, 2, 3].map(|minute| is_rejected(&all, minute)), [false, true, false]);
    all.extend([unreadable_backup(&name_at(2), "503")]);
    assert_eq!([1, 2, 3].map(|minute| is_rejected(&all, minute)), [false, true, false]);
    all.extend([unreadable_backup("manual", "503")]);
    assert_eq!([1, 2, 3].map(|minute| is_rejected(&all, minute)), [true; 3]);
}

#[test]
fn retention_by_age_deletes_whole_chains_and_keeps_the_whole_period_restorable() {
    let all = scheduled(0..9);
    assert_eq!(plan(&all, 1, 0).expired, [2, 1, 0, 5, 4, 3].map(name_at));
    assert_eq!(plan(&all, 4, 0).expired, [2, 1, 0].map(name_at));
    assert_eq!(plan(&all, 1, 5 * MINUTE_MS).expired, [2, 1, 0].map(name_at));
    for keep_for_ms in (1..18).map(|half_minutes| half_minutes * MINUTE_MS / 2) {
        let mut left = all.clone();
        for name in plan(&all, 1, keep_for_ms).expired {
            check_deletable(&left, &name).unwrap();
            left.remove(&name);
        }
        assert_eq!(left.len() % 3, 0);
        for at_ms in (9 * MINUTE_MS - keep_for_ms..9 * MINUTE_MS).step_by(500) {
            assert_eq!(select_at(&left, at_ms).unwrap(), select_at(&all, at_ms).unwrap());
        }
    }
}

#[test]
fn retention_keeps_the_last_backup_of_every_keyspace() {
    let mut all = scheduled(0..4);
    for minute in [0, 1] {
        entry(&mut all, minute).keyspaces.push("dropped".to_owned());
    }
    assert_eq!(plan(&all, 1, 0).expired, [name_at(2)]);
}

#[test]
fn retention_deletes_only_the_scheduled_backups_of_its_cluster_with_plausible_dates() {
    let mut all = scheduled(0..10);
    entry(&mut all, 2).cluster_id = "2".to_owned();
    entry(&mut all, 9).started_ms = u64::MAX;
    all.extend(build_catalog(&[("scheduled-maintenance", Some(name_at(3).as_str()), 1)]));
    all.extend([unreadable_backup(&scheduled_backup_name(0, "2"), "it has another key")]);
    let plan = plan(&all, 1, 0);
    assert_eq!(plan.expired, [5, 4].map(name_at));
    assert!(plan.obstacle.is_none());
}

#[test]
fn incomplete_backup_keeps_its_base_until_a_later_one_completes() {
    let mut all = scheduled(2..5);
    entry(&mut all, 4).base = name_at(2);
    entry(&mut all, 4).completed_ms = None;
    assert!(plan(&all, 1, 0).expired.is_empty());
    assert!(matches!(
        check_deletable(&all, &name_at(2)),
        Err(RepositoryError::HasDependent { .. })
    ));
    all.extend(scheduled(6..7));
    assert_eq!(plan(&all, 1, 0).expired, [3, 4, 2].map(name_at));
}

#[test]
fn unreadable_backup_counts_as_a_dependent() {
    let mut all = scheduled(0..7);
    break_manifest(entry(&mut all, 1));
    let with_known_base = plan(&all, 1, 0);
    assert_eq!(with_known_base.expired, [2, 5, 4, 3].map(name_at));
    assert!(with_known_base.obstacle.is_some());

    let mut all = scheduled(0..7);
    all.extend([unreadable_backup("manual", "503")]);
    let blocked = plan(&all, 1, 0);
    assert!(blocked.expired.is_empty() && blocked.obstacle.is_some());
    assert!(plan(&all, 7, 0).obstacle.is_none(), "nothing has expired");
    let deleted = check_deletable(&all, &name_at(6));
    assert!(matches!(deleted, Err(RepositoryError::UnreadableDependent { .. })));
}

#[test]
fn listing_notices_changed_files_and_learns_the_base_from_the_start_file() {
    let dir = tempfile::tempdir().unwrap();
    let repository = BackupRepository::open(dir.path().to_str().unwrap(), BackupKeys::default());
    let repository = repository.unwrap();
    let summary = build_catalog(&[("b", Some("a"), 5)]).remove("b").unwrap();
    let document = json!(Manifest { summary: summary.clone(), ..Manifest::default() });
    for name in ["b/begun.json", "b/manifest.json"] {
        let file = encode_document(&document, name, &repository.keys, || 1);
        repository.store.put(name, &file).unwrap();
    }
    assert_eq!(repository.list_backups().unwrap()["b"], summary);
    repository.store.put("b/manifest.json", b"{").unwrap();
    let listed = &repository.list_backups().unwrap()["b"];
    assert!(
        listed.base == "a" && listed.completed_ms.is_none() && !listed.error_message.is_empty()
    );
    assert!(repository.delete_backup("b").unwrap());
    assert!(repository.list_backups().unwrap().is_empty());
}

#[test]
fn store_is_reused_for_a_minute_and_summaries_until_the_keys_change() {
    let cache = RepositoryCache::default();
    let open = |keys, now_ms| cache.open("/backups", BackupKeys(keys), now_ms).unwrap();
    let first = open(Vec::new(), 0);
    assert!(Arc::ptr_eq(&first.store, &open(Vec::new(), MINUTE_MS - 1).store));
    let later = open(Vec::new(), MINUTE_MS);
    assert!(!Arc::ptr_eq(&first.store, &later.store));
    assert!(Arc::ptr_eq(&first.summaries, &later.summaries));
    let other_keys = open(vec![SecretKey::new(&[1; 32])], MINUTE_MS);
    assert!(!Arc::ptr_eq(&first.summaries, &other_keys.summaries));
}
