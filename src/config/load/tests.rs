use std::path::PathBuf;
use std::time::Duration;

use super::*;
use crate::config::LogFormat;

/// Builds setting values from `(name, text)` pairs. `origin` returns the flag or variable that
/// error messages show for a name.
fn setting_values(
    origin: fn(&'static str) -> String,
    pairs: &[(&'static str, &str)],
) -> Vec<SettingValue> {
    let find = |name: &str| settings::all().find(|s| s.name == name).expect("a known setting");
    let to_value = |(name, value): &(&'static str, &str)| SettingValue {
        setting: find(name),
        value: (*value).to_owned(),
        source: SettingSource::Flag,
        origin: origin(name),
    };
    pairs.iter().map(to_value).collect()
}

fn flag_values(pairs: &[(&'static str, &str)]) -> Vec<SettingValue> {
    setting_values(|name| format!("--{name}"), pairs)
}

fn load_toml(text: &str, values: &[SettingValue]) -> Result<LoadedConfig, String> {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("coterie.toml");
    std::fs::write(&path, text).expect("written");
    load(Some(&path), values)
}

fn load_error_for_toml(text: &str) -> String {
    let error = load_toml(text, &[]).expect_err("an error");
    error.split_once("coterie.toml").map(|(_, rest)| rest.to_owned()).unwrap_or(error)
}

#[test]
fn empty_input_yields_defaults() {
    let loaded = load(None, &[]).expect("defaults");
    let memory = memory_per_node(1);
    let mut expected = Config { name: "node-7401".into(), ..Config::default() };
    DERIVED_SETTINGS.iter().for_each(|share| (share.set)(&mut expected, memory));
    assert_eq!(loaded.config, Config { memory: Some(memory), ..expected });
    assert_eq!(loaded.log, LogOptions::default());
    assert!(loaded.warnings.is_empty());
}

#[test]
fn flags_override_config_file() {
    let text = "vnodes = 1";
    assert!(load_error_for_toml(text).contains("vnodes belongs in the table [ring]"));
    let text = "name = 'file'\n[ring]\nvnodes = 1\nzone = 'z'";
    let loaded = load_toml(text, &flag_values(&[("vnodes", "2")])).expect("loads");
    assert_eq!((loaded.config.vnodes, loaded.config.zone.as_str()), (2, "z"));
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
            "[ring]\nvnode = 1",
            ": unknown setting \"ring.vnode\"; valid keys in this table are: zone, vnodes,",
        ),
        ("[ring]\nname = 'a'", ": unknown setting \"ring.name\"; name belongs at the top level"),
        ("[rings]\nvnodes = 1", ": unknown setting \"rings\"; valid top-level keys are"),
        ("[ring]\nvnodes = 'many'", ": ring.vnodes is \"many\": expected a non-negative integer"),
        ("[ring]\nvnodes = [1]", ": ring.vnodes is a TOML array; expected a single value (COUNT)"),
        ("[hints]\nhint-window = 3", ": hints.hint-window is \"3\": expected a duration"),
        ("[limits]\nmax-value-size = '1MB'", ": limits.max-value-size is \"1MB\": expected a size"),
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
fn errors_mention_the_flag_or_environment_variable() {
    let error = |values: &[SettingValue]| load(None, values).expect_err("an error");
    let flag = error(&flag_values(&[("request-timeout", "2")]));
    assert!(flag.starts_with("--request-timeout is \"2\": expected a duration"), "{flag}");
    let variable = |_| String::from("COTERIE_CAPACITY");
    let variable = error(&setting_values(variable, &[("capacity", "big")]));
    assert!(variable.starts_with("COTERIE_CAPACITY is \"big\": expected a number"), "{variable}");
    let invalid = error(&flag_values(&[("partitions", "3")]));
    assert!(invalid.starts_with("partitions is 3: must be a power of two"), "{invalid}");
}

#[test]
fn missing_config_file_error_includes_path() {
    let error = load(Some(Path::new("/nonexistent/c.toml")), &[]).expect_err("an error");
    assert!(error.starts_with("cannot read the configuration file /nonexistent/c.toml"));
}

#[test]
fn quorums_default_to_majority() {
    let cases: [(&[(&'static str, &str)], _); 4] = [
        (&[], None),
        (&[("replication-factor", "5")], Some((5, 3, 3))),
        (&[("read-quorum", "1")], Some((3, 1, 2))),
        (&[("replication-factor", "1")], Some((1, 1, 1))),
    ];
    for (pairs, expected) in cases {
        let replication = load(None, &flag_values(pairs)).expect("loads").config.replication;
        let actual = replication.map(|r| (r.factor, r.read_quorum, r.write_quorum));
        assert_eq!(actual, expected, "{pairs:?}");
    }
}

#[test]
fn every_setting_accepts_its_own_default() {
    let fixed = settings::all()
        .filter(|setting| DERIVED_SETTINGS.iter().all(|share| share.setting != setting.name));
    for setting in fixed.filter(|setting| !setting.default_text().is_empty()) {
        let values = flag_values(&[(setting.name, &setting.default_text())]);
        let loaded = load(None, &values).unwrap_or_else(|error| panic!("{error}"));
        let defaults = load(None, &[]).expect("defaults").config;
        let replication = loaded.config.replication.or(defaults.replication);
        assert!(replication.is_none() || replication == Some(Replication::default()));
        assert_eq!(Config { replication: None, ..loaded.config }, defaults, "{}", setting.name);
    }
}
