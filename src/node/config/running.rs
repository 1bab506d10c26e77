//! Shows and changes the settings of a running node.
//!
//! A new value is parsed like a command-line flag and validated together with all other settings.
//! The change is kept only in memory, so it is lost on restart (see
//! `docs/internals/membership.md`).
//!
//! TLS, key and audit log settings cannot be changed this way, because they restrict and record
//! what an operator can do.
//!
//! Join tokens and the path of `otlp-endpoint` are shown as `(hidden)`. If the cluster's
//! `partitions`, N, R or W differ from the node's flags, both are shown, with the source `cluster`.

use std::collections::BTreeMap;

use coterie_core::kv::RequestError;
use coterie_proto::v1;
use parking_lot::Mutex;

use crate::config::live::LiveSettings;
use crate::config::load::{LoadedConfig, SettingSource, SettingValue};
use crate::config::settings::{self, ConfigDraft, LOG_LEVEL_NAME, Setting};
use crate::config::{CLUSTER_WIDE_SETTINGS, Config, LogFilter, validate};

/// Maximum length of a setting's name or value in a request. The length is limited because both are
/// echoed in errors and logs.
const MAX_TEXT_BYTES: usize = 256;

/// A callback that replaces the log filter of the process.
pub type LogLevelSetter = Box<dyn Fn(&LogFilter) -> Result<(), LogLevelError> + Send + Sync>;

/// The reason why a [`LogLevelSetter`] rejected a level. The logger belongs to the binary, which
/// chooses the error type.
pub type LogLevelError = Box<dyn std::error::Error + Send + Sync>;

/// Values set at runtime, by setting name.
type RuntimeChanges = BTreeMap<&'static str, String>;

/// A node's startup settings, with the changes made to them at runtime.
pub struct RunningSettings {
    startup_config: ConfigDraft,
    /// The values that were set explicitly at startup. If a setting appears more than once, its
    /// last value takes precedence.
    values: Vec<SettingValue>,
    changes: Mutex<RuntimeChanges>,
    set_log_level: LogLevelSetter,
}

impl RunningSettings {
    /// Creates the settings of a running node. `loaded` is the configuration as the operator gave
    /// it, and `config` is the same configuration after the adjustments that the node makes at
    /// startup.
    pub fn new(loaded: LoadedConfig, config: &Config, set_log_level: LogLevelSetter) -> Self {
        let LoadedConfig { config: mut start, log, worker_threads, values, .. } = loaded;
        // The node lowers max-connections at startup if its open file limit is too low.
        start.limits.max_connections = config.limits.max_connections;
        start.name.clone_from(&config.name);
        start.advertise = config.advertise;
        start.peer_advertise = config.peer_advertise;
        start.replication = start.initial_replication().into();
        let startup_config =
            ConfigDraft { name: Some(start.name.clone()), config: start, log, worker_threads };
        RunningSettings { startup_config, values, changes: Mutex::default(), set_log_level }
    }

    /// Returns the setting called `name`, or all settings if `name` is `None`.
    pub(crate) fn setting_views(
        &self,
        name: Option<&str>,
    ) -> Result<Vec<v1::Setting>, RequestError> {
        let selected = match name {
            Some(name) => vec![find_setting(name)?],
            None => settings::all().collect(),
        };
        let changes = self.changes.lock();
        let draft = self.config_with_changes(&changes)?;
        Ok(selected
            .into_iter()
            .map(|setting| self.setting_view(setting, &draft, &changes))
            .collect())
    }

    /// Sets a setting, or resets it to its startup value if `value` is `None`.
    ///
    /// Returns the updated setting and its previous value. A rejected change has no effect.
    pub(crate) fn set_or_reset(
        &self,
        name: &str,
        value: Option<&str>,
        live: &LiveSettings,
    ) -> Result<(v1::Setting, String), RequestError> {
        let setting = find_dynamic_setting(name)?;
        let mut changes = self.changes.lock();
        let previous = (setting.show)(&self.config_with_changes(&changes)?);
        // Work on a copy of the map of runtime changes. The copy replaces the original only after
        // every fallible step has succeeded, so that a rejected change has no effect.
        let mut proposed = changes.clone();
        match value {
            Some(value) => proposed.insert(setting.name, check_length("value", value)?.to_owned()),
            None => proposed.remove(setting.name),
        };
        let draft = self.config_with_changes(&proposed)?;
        validate::check_config(&draft.config).map_err(invalid_value_error)?;
        if setting.name == LOG_LEVEL_NAME {
            if value.is_some() && draft.log.level.names_a_dependency() {
                return Err(invalid_value_error(
                    "log-level names a module that is not Coterie's; changing the level of a \
                     dependency requires a restart, because its logs can expose values and tokens",
                ));
            }
            (self.set_log_level)(&draft.log.level).map_err(invalid_value_error)?;
        }
        live.update(&draft.config);
        *changes = proposed;
        Ok((self.setting_view(setting, &draft, &changes), previous))
    }

    /// Returns the startup configuration with `changes` applied.
    fn config_with_changes(&self, changes: &RuntimeChanges) -> Result<ConfigDraft, RequestError> {
        let mut draft = self.startup_config.clone();
        for (name, value) in changes {
            find_setting(name)?.apply(&mut draft, value, name).map_err(invalid_value_error)?;
        }
        Ok(draft)
    }

    fn setting_view(
        &self,
        setting: &'static Setting,
        draft: &ConfigDraft,
        changes: &RuntimeChanges,
    ) -> v1::Setting {
        let value = self.values.iter().rfind(|value| value.setting.name == setting.name);
        let (source, origin) = match value {
            _ if changes.contains_key(setting.name) => {
                (SettingSource::ChangedAtRuntime, String::new())
            }
            Some(value) => (value.source, value.origin.clone()),
            None => (SettingSource::Default, String::new()),
        };
        v1::Setting {
            name: setting.name.to_owned(),
            value: (setting.show)(draft),
            source: source.name().to_owned(),
            origin,
            start_value: (setting.show)(&self.startup_config),
            can_change: setting.can_change(),
        }
    }
}

/// Returns whether `name` is a setting that can be changed while the node is running.
pub fn is_changeable_at_runtime(name: &str) -> bool {
    find_dynamic_setting(name).is_ok()
}

/// Looks up a setting. Also accepts the TOML spelling, with a section prefix or underscores.
fn find_setting(name: &str) -> Result<&'static Setting, RequestError> {
    let dashed = check_length("name", name)?.replace('_', "-");
    let found =
        settings::all().find(|setting| setting.name == dashed || setting.toml_path() == dashed);
    let reason =
        || format!("unknown setting {name:?}; run `coterie config show` to list the settings");
    found.ok_or_else(|| RequestError::invalid_field("name", reason()))
}

/// Looks up a setting and checks that it can be changed at runtime.
fn find_dynamic_setting(name: &str) -> Result<&'static Setting, RequestError> {
    let setting = find_setting(name)?;
    if setting.can_change() {
        return Ok(setting);
    }
    let dynamic: Vec<&str> =
        settings::all().filter(|it| it.can_change()).map(|it| it.name).collect();
    let name = setting.name;
    let explanation = reason_not_changeable(setting);
    let dynamic = dynamic.join(", ");
    let reason =
        format!("{name} cannot be changed at runtime: {explanation}. Dynamic settings: {dynamic}");
    Err(RequestError::invalid_field("name", reason))
}

/// Returns the part of an error message that explains why `setting` cannot be changed at runtime,
/// and how to change it instead.
fn reason_not_changeable(setting: &Setting) -> &'static str {
    match setting.name {
        "partitions" => "it is fixed permanently when the cluster is bootstrapped",
        "replication-factor" | "read-quorum" | "write-quorum" => {
            "it is a keyspace property; use `coterie keyspace alter default`"
        }
        name if CLUSTER_WIDE_SETTINGS.contains(&name) => {
            "it must match on all nodes; restart each node with the new value"
        }
        name if setting.section == "tls"
            || name.starts_with("audit-")
            || name.contains("key-file") =>
        {
            "it is a security setting; restart the node with the new value"
        }
        _ => "it is read only at startup; restart the node with the new value",
    }
}

/// Returns `text`, or an error for `field` if the text is longer than `MAX_TEXT_BYTES`.
fn check_length<'a>(field: &'static str, text: &'a str) -> Result<&'a str, RequestError> {
    match text.len() {
        0..=MAX_TEXT_BYTES => Ok(text),
        len => {
            let reason = format!("is {len} bytes long, but the maximum is {MAX_TEXT_BYTES}");
            Err(RequestError::invalid_field(field, reason))
        }
    }
}

fn invalid_value_error(reason: impl ToString) -> RequestError {
    RequestError::invalid_field("value", reason)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use coterie_core::cluster::access::join_token::GeneratedToken;

    use super::*;
    use crate::config::load::load;

    fn settings_from_flags(flags: &[(&str, &str)]) -> (RunningSettings, LiveSettings) {
        let flag = |(name, value): &(&str, &str)| SettingValue {
            setting: find_setting(name).expect("a setting"),
            value: (*value).to_owned(),
            source: SettingSource::Flag,
            origin: format!("--{name}"),
        };
        let loaded = load(flags.iter().map(flag).collect()).expect("loads");
        let config = loaded.config.clone();
        (
            RunningSettings::new(loaded, &config, Box::new(|_| Ok(()))),
            LiveSettings::from_config(&config),
        )
    }

    fn value_and_source(settings: &RunningSettings, name: &str) -> (String, SettingSource) {
        let view = settings.setting_views(Some(name)).expect("a setting").remove(0);
        (view.value, SettingSource::named(&view.source).expect("a source"))
    }

    #[test]
    fn changed_setting_applies_until_it_is_reset() {
        let (settings, live) = settings_from_flags(&[("hint-window", "1h")]);
        let (_, previous) =
            settings.set_or_reset("hints.hint_window", Some("120m"), &live).unwrap();
        settings.set_or_reset("max-watches", Some("3"), &live).unwrap();
        assert_eq!((previous.as_str(), live.hint_window.get().as_secs()), ("1h", 7200));
        assert_eq!(
            value_and_source(&settings, "hint-window"),
            ("2h".to_owned(), SettingSource::ChangedAtRuntime)
        );
        settings.set_or_reset("hint-window", None, &live).unwrap();
        assert_eq!(
            value_and_source(&settings, "hint-window"),
            ("1h".to_owned(), SettingSource::Flag)
        );
        assert_eq!((live.hint_window.get().as_secs(), live.max_watches.get()), (3600, 3));
    }

    #[test]
    fn each_dynamic_setting_updates_one_live_value() {
        for name in LiveSettings::NAMES {
            let (settings, live) = settings_from_flags(&[]);
            let value =
                if find_setting(name).unwrap().placeholder == "DURATION" { "7s" } else { "7" };
            let previous = format!("{live:#?}");
            settings.set_or_reset(name, Some(value), &live).unwrap();
            let after = format!("{live:#?}");
            let differing = previous.lines().zip(after.lines()).filter(|(a, b)| a != b);
            assert_eq!(differing.count(), 1, "{name}");
        }
    }

    #[test]
    fn rejected_change_has_reason_and_no_effect() {
        let (settings, live) = settings_from_flags(&[]);
        let previous = settings.setting_views(None);
        let long = "9".repeat(300);
        for (name, value, expected) in [
            ("hint-window", "soon", "hint-window is \"soon\": expected a duration"),
            ("hint-window", "7h", "must be greater than hint-window (7h)"),
            ("hint-window", &long, "is 300 bytes long, but the maximum is 256"),
            ("request-timeout", "2m", "at most 1m"),
            ("max-requests-in-flight", "0", "must be at least 1"),
            (
                "read-quorum",
                "1",
                "use `coterie keyspace alter default`. Dynamic settings: log-level, transfer-",
            ),
            ("audit-log", "stderr", "it is a security setting"),
            ("window", "1h", "unknown setting \"window\""),
        ] {
            let reason = settings.set_or_reset(name, Some(value), &live).unwrap_err().to_string();
            assert!(reason.contains(expected), "{reason}");
        }
        assert_eq!(settings.setting_views(None), previous);
        assert_eq!(live.request_timeout.get(), Duration::from_secs(2));
    }

    #[test]
    fn effective_values_are_shown_and_secrets_masked() {
        let token = GeneratedToken { secret: [7; 32] }.to_string();
        let values = [("seeds", "a:1,b:2"), ("replication-factor", "5"), ("join-token", &token)];
        let (settings, _) = settings_from_flags(&values);
        assert_eq!(
            value_and_source(&settings, "seeds"),
            ("a:1,b:2".to_owned(), SettingSource::Flag)
        );
        assert_eq!(
            value_and_source(&settings, "read-quorum"),
            ("3".to_owned(), SettingSource::Default)
        );
        assert_eq!(value_and_source(&settings, "name").0, "node-7401");
        assert_eq!(value_and_source(&settings, "join-token").0, "(hidden)");
        assert!(!format!("{:?}", settings.setting_views(None)).contains(&token));
    }
}
