use std::fs;
use std::os::unix::fs::PermissionsExt;

use super::*;

/// Checks the behavior that all object stores share. The store must be empty.
pub(super) fn assert_object_store_contract(store: &dyn ObjectStore) {
    let large = vec![7; 5 << 20];
    let objects: [(&str, &[u8]); 4] = [
        ("b-2/manifest.json", b""),
        ("b/manifest.json", b"{}"),
        ("b/parts/default.1.json", b"[1]"),
        ("b/rows/default.1.0.0", &large),
    ];
    store.put("b/manifest.json", b"former").expect("stored");
    for (name, bytes) in objects {
        store.put(name, bytes).expect("stored");
    }
    for (name, bytes) in objects {
        assert!(
            store.get(name, u64::MAX).expect("read the object") == bytes,
            "{name} has the wrong contents"
        );
    }
    for prefix in ["", "b", "b/", "b/r", "b/rows/default.1.0.0", "b/rows/x", "c/", "../"] {
        let sizes = objects.map(|(name, bytes)| (name.to_owned(), bytes.len() as u64));
        let expected: ObjectSizes =
            sizes.into_iter().filter(|(name, _)| name.starts_with(prefix)).collect();
        assert_eq!(store.list(prefix).expect("listed"), expected, "{prefix:?}");
    }
    assert_eq!(store.get("b/manifest.json", 2).expect("within the limit"), b"{}");
    assert!(matches!(store.get("b/manifest.json", 1), Err(ArchiveError::TooLarge { .. })));
    assert_eq!(store.get_range("b/parts/default.1.json", 1..3).expect("in range"), b"1]");
    for range in [1..4, 3..4, 9..10] {
        let result = store.get_range("b/parts/default.1.json", range);
        assert!(matches!(result, Err(ArchiveError::Truncated { .. })), "{result:?}");
    }
    for name in ["", "/b", "b/", "b//x", ".", "../b", "b/../x", "b/.new-0", "B", "b x", "b\\x"] {
        let outcomes =
            [store.put(name, b""), store.get(name, u64::MAX).map(drop), store.delete(name)];
        for outcome in outcomes {
            let error = outcome.expect_err("the name is invalid").to_string();
            assert!(error.contains(&format!("cannot use object name {name:?}")), "{error}");
        }
    }
    for (name, _) in objects {
        store.delete(name).expect("deleted");
        store.delete(name).expect("deleting a missing object succeeds");
        let missing = store.get(name, u64::MAX).expect_err("the object was deleted").to_string();
        assert!(missing.starts_with(&format!("{name} not found in ")), "{missing}");
    }
    assert_bundle_is_listed_as_one_object(store);
    assert_eq!(store.list("").expect("listed"), ObjectSizes::new());
}

fn assert_bundle_is_listed_as_one_object(store: &dyn ObjectStore) {
    let bundle = "b/bundles/default.1.0.2";
    let names = ["0", "index.json", "notes.txt"].map(|file| format!("{bundle}/{file}"));
    for name in &names {
        store.put(name, b"x").expect("stored");
    }
    let expected = ObjectSizes::from([(bundle.to_owned(), 2), (names[2].clone(), 1)]);
    assert_eq!(store.list("b/").expect("listed"), expected);
    let files = ObjectSizes::from(names.clone().map(|name| (name, 1)));
    assert_eq!(store.list(&format!("{bundle}/")).expect("listed"), files);
    for name in &names {
        store.delete(name).expect("deleted");
    }
}

#[test]
fn directory_stores_objects_with_owner_only_permissions() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let path = dir.path().join("backups");
    let store = open(&format!("file://{}", path.display())).expect("open the store");
    let error = store.put("x", b"").expect_err("the directory does not exist").to_string();
    assert!(error.contains("mount its file system"), "{error}");
    fs::create_dir(&path).expect("create the directory");
    assert_object_store_contract(&*store);
    assert_eq!(
        fs::read_dir(&path).expect("read the directory").count(),
        0,
        "empty directories are removed"
    );

    store.put("b/rows/x", b"whole").expect("stored");
    for (name, mode) in [("b", 0o700), ("b/rows", 0o700), ("b/rows/x", 0o600)] {
        let permissions = fs::metadata(path.join(name)).expect("the path exists").permissions();
        assert_eq!(permissions.mode() & 0o777, mode, "{name}");
    }
    // Simulate the temporary file of another node that is still writing, or that crashed while
    // writing.
    fs::write(path.join("b/rows/.new-0"), "ha").expect("written");
    store.put("b/rows/x", b"other").expect("stored");
    assert_eq!(store.get("b/rows/x", u64::MAX).expect("read the object"), b"other");
    assert_eq!(store.list("b/").expect("listed"), [("b/rows/x".to_owned(), 5)].into());
    assert_eq!(
        fs::read(path.join("b/rows/.new-0")).expect("the temporary file is untouched"),
        b"ha"
    );
}

#[test]
fn invalid_destination_is_rejected() {
    for destination in ["", "backups", "./backups", "file://backups", "http://host/b", "S3://b"] {
        let error = open(destination).err().expect("the destination is invalid").to_string();
        let expected = "expected an absolute directory path, s3://BUCKET/PREFIX, \
                        gs://BUCKET/PREFIX or az://CONTAINER/PREFIX";
        assert_eq!(error, format!("cannot use destination {destination:?}: {expected}"));
    }
    for scheme in ["s3://", "gs://", "az://"] {
        for path in ["", "/b", "../b", "b/..", "b/./c", "b//c"] {
            let error = open(&format!("{scheme}{path}")).err().expect("the destination is invalid");
            assert!(error.to_string().contains("invalid bucket or prefix"), "{error}");
        }
        let error = open(&format!("{scheme}k:secret@b")).err().expect("credentials are invalid");
        let message = error.to_string();
        assert!(message.contains("credentials") && !message.contains("secret@"), "{message}");
    }
}

#[test]
fn directory_does_not_follow_symbolic_links() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let [root, outside] = ["backups", "outside"].map(|name| dir.path().join(name));
    fs::create_dir(&root).expect("created");
    fs::create_dir(&outside).expect("created");
    fs::write(outside.join("x"), "secret").expect("written");
    std::os::unix::fs::symlink(&outside, root.join("b")).expect("linked");
    std::os::unix::fs::symlink(outside.join("x"), root.join("file")).expect("linked");
    let store = open(&root.display().to_string()).expect("open the store");
    assert!(store.get("file", u64::MAX).is_err() && store.get("b/x", u64::MAX).is_err());
    assert!(store.put("b/x", b"").is_err() && store.delete("b/x").is_err());
    assert!(store.list("b/bundles/default.1.0.2/").is_err());
    assert_eq!(fs::read(outside.join("x")).expect("the file is untouched"), b"secret");
}

#[test]
fn bucket_must_be_under_an_allowed_prefix() {
    let allowed = ["s3://bucket/prod/".to_owned(), "/backups".to_owned()];
    for (destination, expected) in [
        ("s3://bucket/prod", true),
        ("s3://bucket/prod/daily/", true),
        ("s3://bucket/production", false),
        ("s3://bucket", false),
        ("gs://bucket/prod", false),
        ("backups", false),
    ] {
        let checked = check_allowed(destination, &allowed, Path::new("/data"));
        assert_eq!(checked.is_ok(), expected, "{destination}");
    }
}
