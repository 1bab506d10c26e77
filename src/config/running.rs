//! The settings of a running node: their values, their sources, and changes by operators.
//!
//! A change is parsed and validated like a flag, together with all other settings. It stays in
//! memory and ends with the process (docs/decisions/0030).

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::config::live::LiveSettings;
use crate::config::load::{Given, Loaded, Source};
use crate::config::settings::{self, Draft, LOG_LEVEL_NAME, Setting};
use crate::config::{ALIKE, Config, validate};

/// Bytes of a setting's name or value in a change. Errors and logs repeat both.
const TEXT_BYTES_MAX: usize = 256;

/// Replaces the filter of the process's log; `None` restores the filter from the start.
pub(crate) type SetLogLevel = Box<dyn Fn(Option<&str>) -> Result<(), String> + Send + Sync>;

/// One setting as operators see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SettingView {
    pub(crate) name: &'static str,
    /// Empty when the setting has no value. Never a secret.
    pub(crate) value: String,
    pub(crate) source: Source,
    /// The flag, the variable, or the file and its key; empty for other sources.
    pub(crate) origin: String,
    /// The value with which the node started.
    pub(crate) start_value: String,
    pub(crate) can_change: bool,
}

/// The reason why a change is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Refused {
    /// The part of the request that is at fault: `name` or `value`.
    pub(crate) field: &'static str,
    pub(crate) problem: String,
}

/// Values that operators have set, by the name of their setting.
type Changes = BTreeMap<&'static str, String>;

pub(crate) struct RunningSettings {
    start: Draft,
    /// The settings that were given at the start; of two for one setting the later one holds.
    given: Vec<Given>,
    changes: Mutex<Changes>,
    set_log_level: SetLogLevel,
}

impl RunningSettings {
    /// The settings of a node that has started with `config`, which was made from `loaded`.
    pub(crate) fn new(loaded: Loaded, config: &Config, set_log_level: SetLogLevel) -> Self {
        let Loaded { config: mut start, log, worker_threads, given, .. } = loaded;
        // A node lowers connections-max where it may open few files.
        start.limits.connections_max = config.limits.connections_max;
        let start = Draft {
            name: Some(start.name.clone()),
            factor: start.replication.map(|it| it.factor),
            read_quorum: start.replication.map(|it| it.read_quorum),
            write_quorum: start.replication.map(|it| it.write_quorum),
            config: start,
            log,
            worker_threads,
        };
        RunningSettings { start, given, changes: Mutex::default(), set_log_level }
    }

    /// The setting of this name, or all settings.
    pub(crate) fn show(&self, name: Option<&str>) -> Result<Vec<SettingView>, Refused> {
        let shown = match name {
            Some(name) => vec![named(name)?],
            None => settings::all().collect(),
        };
        let changes = self.changes.lock();
        let draft = self.draft(&changes)?;
        Ok(shown.into_iter().map(|setting| self.view(setting, &draft, &changes)).collect())
    }

    /// Gives a setting a value, or without one its value from the start. Returns the setting as it
    /// is now, and its value before. A refused change has no effect.
    pub(crate) fn change(
        &self,
        name: &str,
        value: Option<&str>,
        live: &LiveSettings,
    ) -> Result<(SettingView, String), Refused> {
        let setting = changeable(name)?;
        let mut changes = self.changes.lock();
        let before = (setting.show)(&self.draft(&changes)?);
        let mut wanted = changes.clone();
        match value {
            Some(value) => wanted.insert(setting.name, bounded("value", value)?.to_owned()),
            None => wanted.remove(setting.name),
        };
        let draft = self.draft(&wanted)?;
        validate::check(&draft.config).map_err(bad_value)?;
        if setting.name == LOG_LEVEL_NAME {
            (self.set_log_level)(value).map_err(bad_value)?;
        }
        live.update(&draft.config);
        *changes = wanted;
        Ok((self.view(setting, &draft, &changes), before))
    }

    /// The configuration from the start, with these changes.
    fn draft(&self, changes: &Changes) -> Result<Draft, Refused> {
        let mut draft = self.start.clone();
        for (name, value) in changes {
            let unreadable = |problem| bad_value(format!("{name} is {value:?}: {problem}"));
            (named(name)?.set)(&mut draft, value).map_err(unreadable)?;
        }
        Ok(draft)
    }

    fn view(&self, setting: &'static Setting, draft: &Draft, changes: &Changes) -> SettingView {
        let given = self.given.iter().rfind(|given| given.setting.name == setting.name);
        let (source, origin) = match given {
            _ if changes.contains_key(setting.name) => (Source::Changed, String::new()),
            Some(given) => (given.source, given.origin.clone()),
            None => (Source::Default, String::new()),
        };
        SettingView {
            name: setting.name,
            value: (setting.show)(draft),
            source,
            origin,
            start_value: (setting.show)(&self.start),
            can_change: setting.can_change(),
        }
    }
}

/// Whether this names a setting that can change.
pub(crate) fn can_change(name: &str) -> bool {
    changeable(name).is_ok()
}

/// The setting of a name, which may be written as in a file: with its table, and with `_`.
fn named(name: &str) -> Result<&'static Setting, Refused> {
    let dashed = bounded("name", name)?.replace('_', "-");
    let found = settings::all().find(|it| it.name == dashed || it.path() == dashed);
    let problem = || format!("there is no setting {name:?}; `coterie config show` lists them all");
    found.ok_or_else(|| Refused { field: "name", problem: problem() })
}

fn changeable(name: &str) -> Result<&'static Setting, Refused> {
    let setting = named(name)?;
    if setting.can_change() {
        return Ok(setting);
    }
    let others: Vec<&str> =
        settings::all().filter(|it| it.can_change()).map(|it| it.name).collect();
    let name = setting.name;
    let reason = why_fixed(setting);
    let others = others.join(", ");
    let problem =
        format!("{name} cannot change while the node runs: {reason}. These can: {others}");
    Err(Refused { field: "name", problem })
}

/// The reason why a setting cannot change, and the way to another value.
fn why_fixed(setting: &Setting) -> &'static str {
    match setting.name {
        "partitions" => "it is fixed for good when the cluster is founded",
        "replication-factor" | "read-quorum" | "write-quorum" => {
            "it belongs to a keyspace, so use `coterie keyspace alter`"
        }
        name if ALIKE.contains(&name) => {
            "all nodes must agree on it, so restart each with the new value"
        }
        name if setting.section == "tls"
            || name.starts_with("audit-")
            || name.contains("key-file") =>
        {
            "it guards the node, so it takes a restart with the new value"
        }
        _ => "the node reads it once at its start, so restart the node with the new value",
    }
}

fn bounded<'a>(field: &'static str, text: &'a str) -> Result<&'a str, Refused> {
    match text.len() {
        0..=TEXT_BYTES_MAX => Ok(text),
        got => {
            let problem = format!("has {got} bytes; give at most {TEXT_BYTES_MAX}");
            Err(Refused { field, problem })
        }
    }
}

fn bad_value(problem: String) -> Refused {
    Refused { field: "value", problem }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::config::load::load;

    fn started(flags: &[(&str, &str)]) -> (RunningSettings, LiveSettings) {
        let flag = |(name, value): &(&str, &str)| Given {
            setting: named(name).expect("a setting"),
            value: (*value).to_owned(),
            source: Source::Flag,
            origin: format!("--{name}"),
        };
        let loaded = load(None, &flags.iter().map(flag).collect::<Vec<_>>()).expect("loads");
        let config = loaded.config.clone();
        (RunningSettings::new(loaded, &config, Box::new(|_| Ok(()))), LiveSettings::of(&config))
    }

    fn shown(settings: &RunningSettings, name: &str) -> (String, Source) {
        let view = settings.show(Some(name)).expect("a setting").remove(0);
        (view.value, view.source)
    }

    #[test]
    fn a_change_holds_until_it_is_reset_to_the_value_from_the_start() {
        let (settings, live) = started(&[("hint-window", "1h")]);
        let (_, before) = settings.change("hints.hint_window", Some("120m"), &live).unwrap();
        settings.change("watches-max", Some("3"), &live).unwrap();
        assert_eq!((before.as_str(), live.hint_window.get().as_secs()), ("1h", 7200));
        assert_eq!(shown(&settings, "hint-window"), ("2h".to_owned(), Source::Changed));
        settings.change("hint-window", None, &live).unwrap();
        assert_eq!(shown(&settings, "hint-window"), ("1h".to_owned(), Source::Flag));
        assert_eq!((live.hint_window.get().as_secs(), live.watches_max.get()), (3600, 3));
    }

    #[test]
    fn each_setting_that_can_change_reaches_one_live_value() {
        for name in LiveSettings::NAMES {
            let (settings, live) = started(&[]);
            let value = if named(name).unwrap().placeholder == "DURATION" { "7s" } else { "7" };
            let before = format!("{live:#?}");
            settings.change(name, Some(value), &live).unwrap();
            let after = format!("{live:#?}");
            let differing = before.lines().zip(after.lines()).filter(|(a, b)| a != b);
            assert_eq!(differing.count(), 1, "{name}");
        }
    }

    #[test]
    fn a_refused_change_says_why_and_changes_nothing() {
        let (settings, live) = started(&[]);
        let before = settings.show(None);
        let long = "9".repeat(300);
        for (name, value, told) in [
            ("hint-window", "soon", "hint-window is \"soon\": a duration is"),
            ("hint-window", "7h", "give more than hint-window (7h)"),
            ("hint-window", &long, "has 300 bytes; give at most 256"),
            ("request-timeout", "2m", "at most request-timeout-max (1m)"),
            ("requests-in-flight-max", "0", "give at least 1"),
            ("read-quorum", "1", "use `coterie keyspace alter`. These can: log-level, transfer-"),
            ("audit-log", "stderr", "it guards the node"),
            ("window", "1h", "there is no setting \"window\""),
        ] {
            let problem = settings.change(name, Some(value), &live).unwrap_err().problem;
            assert!(problem.contains(told), "{problem}");
        }
        assert_eq!(settings.show(None), before);
        assert_eq!(live.request_timeout.get(), Duration::from_secs(2));
    }

    #[test]
    fn values_are_shown_as_they_hold_but_for_secrets() {
        let given = [("seeds", "a:1,b:2"), ("replication-factor", "5"), ("join-token", "s3cret")];
        let (settings, _) = started(&given);
        assert_eq!(shown(&settings, "seeds"), ("a:1,b:2".to_owned(), Source::Flag));
        assert_eq!(shown(&settings, "read-quorum"), ("3".to_owned(), Source::Default));
        assert_eq!(shown(&settings, "name").0, "node-7401");
        assert_eq!(shown(&settings, "join-token").0, "(hidden)");
        assert!(!format!("{:?}", settings.show(None)).contains("s3cret"));
    }
}
