use std::path::PathBuf;
use std::time::Duration;

use coterie_node::config::LogFormat;

use super::*;

fn flag_value(name: &str, value: &str) -> SettingValue {
    SettingValue {
        setting: settings::all().find(|setting| setting.name == name).expect("a known setting"),
        value: value.to_owned(),
        source: SettingSource::Flag,
        origin: format!("--{name}"),
    }
}

fn load_toml(text: &str, values: &[SettingValue]) -> anyhow::Result<LoadedConfig> {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("coterie.toml");
    std::fs::write(&path, text).expect("written");
    load_config(Some(&path), values)
}

fn load_error_for_toml(text: &str) -> String {
    let error = load_toml(text, &[]).expect_err("an error").to_string();
    error.split_once("coterie.toml").map(|(_, rest)| rest.to_owned()).unwrap_or(error)
}

#[test]
fn flags_override_config_file() {
    let text = "partitions = 1";
    assert!(load_error_for_toml(text).contains("partitions belongs in the table [ring]"));
    let text = "name = 'file'\n[ring]\npartitions = 1\nzone = 'z'";
    let loaded = load_toml(text, &[flag_value("partitions", "2")]).expect("loads");
    assert_eq!((loaded.config.partitions, loaded.config.zone.as_str()), (2, "z"));
    assert_eq!(loaded.config.name, "file");
}

#[test]
fn file_accepts_dashed_and_underscored_keys_and_all_value_types() {
    let text = "
        data-dir = '/data'
        peer_listen = '127.0.0.1:9001'
        worker-threads = 3
        seeds = ['127.0.0.1:7501', 'other:7401']
        [limits]
        max_value_size = '2MiB'
        max-key-size = 100
        request-timeout = '5s'
        [hints]
        hint_window = '1h'
        [replication]
        sloppy = true
        [log]
        log-format = 'json'
    ";
    let LoadedConfig { config, log, worker_threads, .. } = load_toml(text, &[]).expect("loads");
    assert_eq!(config.data_dir, PathBuf::from("/data"));
    assert_eq!(config.name, "node-9001");
    assert_eq!(config.seeds, ["127.0.0.1:7501", "other:7401"]);
    assert_eq!((config.limits.max_value_bytes, config.limits.max_key_bytes), (2 << 20, 100));
    assert_eq!(config.limits.request_timeout, Duration::from_secs(5));
    assert_eq!(config.hints.window, Duration::from_secs(3600));
    assert!(config.sloppy);
    assert_eq!((log.format, worker_threads), (LogFormat::Json, Some(3)));
}

#[test]
fn config_file_errors_include_key_value_and_expected_format() {
    let cases = [
        ("nmae = 'a'", ": unknown setting \"nmae\"; valid top-level keys are: name, data-dir,"),
        (
            "[ring]\npartition = 1",
            ": unknown setting \"ring.partition\"; valid keys in this table are: region, zone,",
        ),
        ("[ring]\nname = 'a'", ": unknown setting \"ring.name\"; name belongs at the top level"),
        ("[rings]\npartitions = 1", ": unknown setting \"rings\"; valid top-level keys are"),
        (
            "[ring]\npartitions = 'many'",
            ": ring.partitions is \"many\": expected a non-negative integer",
        ),
        (
            "[ring]\npartitions = [1]",
            ": ring.partitions is a TOML array; expected a single value (COUNT)",
        ),
        ("[hints]\nhint-window = 3", ": hints.hint-window is \"3\": expected a duration"),
        ("[limits]\nmax-value-size = 'big'", ": limits.max-value-size is \"big\": expected a size"),
        ("listen = '7400'", ": listen is \"7400\": expected host:port"),
        ("worker-threads = 0", ": worker-threads is \"0\": expected a number from 1 to 1024"),
        ("seeds = ['a']", ": seeds is \"a\": \"a\" is not host:port"),
        ("name = 'a'\nname = ", ", line 2: invalid TOML: "),
    ];
    for (text, start) in cases {
        let error = load_error_for_toml(text);
        assert!(error.starts_with(start), "{text:?}: {error:?} does not start with {start:?}");
        assert!(!error.contains('\n'), "{error:?} has more than one line");
    }
}

#[test]
fn missing_config_file_error_includes_path() {
    let error =
        load_config(Some(Path::new("/nonexistent/c.toml")), &[]).expect_err("an error").to_string();
    assert!(error.starts_with("cannot read the configuration file /nonexistent/c.toml"));
}
