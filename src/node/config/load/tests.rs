use super::*;
use crate::config::settings;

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

#[test]
fn empty_input_yields_defaults() {
    let loaded = load(Vec::new()).expect("defaults");
    let memory = memory_per_node(1);
    let mut expected = Config { name: "node-7401".into(), ..Config::default() };
    DERIVED_SETTINGS.iter().for_each(|share| (share.set)(&mut expected, memory));
    derive_internal_sizes(&mut expected, memory);
    assert_eq!(loaded.config, Config { memory: Some(memory), ..expected });
    assert_eq!(loaded.log, LogOptions::default());
    assert!(loaded.warnings.is_empty());
}

#[test]
fn errors_mention_the_flag_or_environment_variable() {
    let error = |values: &[SettingValue]| load(values.to_vec()).expect_err("an error").to_string();
    let flag = error(&flag_values(&[("request-timeout", "2")]));
    assert!(flag.starts_with("--request-timeout is \"2\": expected a duration"), "{flag}");
    let variable = |_| String::from("COTERIE_CAPACITY");
    let variable = error(&setting_values(variable, &[("capacity", "big")]));
    assert!(variable.starts_with("COTERIE_CAPACITY is \"big\": expected a number"), "{variable}");
    let invalid = error(&flag_values(&[("partitions", "3")]));
    assert!(invalid.starts_with("partitions is 3: must be a power of two"), "{invalid}");
}

#[test]
fn quorums_default_to_majority() {
    let cases: [(&[(&'static str, &str)], _); 4] = [
        (&[], (3, 2, 2)),
        (&[("replication-factor", "5")], (5, 3, 3)),
        (&[("read-quorum", "1")], (3, 1, 2)),
        (&[("replication-factor", "1")], (1, 1, 1)),
    ];
    for (pairs, expected) in cases {
        let replication = load(flag_values(pairs)).expect("loads").config.initial_replication();
        let actual = (replication.factor, replication.read_quorum, replication.write_quorum);
        assert_eq!(actual, expected, "{pairs:?}");
    }
}

#[test]
fn every_setting_accepts_its_own_default() {
    let fixed = settings::all()
        .filter(|setting| DERIVED_SETTINGS.iter().all(|share| share.setting != setting.name));
    for setting in fixed.filter(|setting| !setting.default_text().is_empty()) {
        let values = flag_values(&[(setting.name, &setting.default_text())]);
        let loaded = load(values).unwrap_or_else(|error| panic!("{error}"));
        let defaults = load(Vec::new()).expect("defaults").config;
        assert_eq!(loaded.config.initial_replication(), defaults.initial_replication());
        let replication = defaults.replication;
        assert_eq!(Config { replication, ..loaded.config }, defaults, "{}", setting.name);
    }
}
