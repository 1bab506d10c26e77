//! Merges what flags, environment and a TOML file say into one [`Config`].
//!
//! Precedence: flag, then environment, then file, then default. A key that does not exist or a
//! value that cannot be used is an error that names where it stands, what it is and what is right.

use std::path::Path;

use crate::config::memory::{SHARES, more_than_the_machine_has, share_of_memory};
use crate::config::settings::{self, Draft, Setting};
use crate::config::{Config, LogOptions, Replication, validate};
use crate::protocol::quorum::level::majority;

/// The end of what is said of a setting that does not exist or cannot be used.
const SEE: &str = " (see `coterie serve --help`)";

/// The place that the value of a setting comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    Default,
    File,
    Environment,
    Flag,
    /// An operator has set it while the node runs.
    Changed,
}

impl Source {
    /// The name at the interfaces.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Source::Default => "default",
            Source::File => "file",
            Source::Environment => "environment",
            Source::Flag => "flag",
            Source::Changed => "changed",
        }
    }
}

/// One setting as a source gives it.
#[derive(Clone, Debug)]
pub(crate) struct Given {
    pub(crate) setting: &'static Setting,
    pub(crate) value: String,
    pub(crate) source: Source,
    /// A flag, a variable, or a key of a file.
    pub(crate) origin: String,
}

/// A configuration ready for use.
#[derive(Clone, Debug)]
pub(crate) struct Loaded {
    pub(crate) config: Config,
    pub(crate) log: LogOptions,
    /// Threads that serve requests; one per core when not said.
    pub(crate) worker_threads: Option<usize>,
    /// The settings that the sources gave, the weakest source first.
    pub(crate) given: Vec<Given>,
    /// Sentences for the operator about settings that are allowed and risky.
    pub(crate) warnings: Vec<String>,
}

/// Merges a file, if any, with what flags and environment give.
pub(crate) fn load(file: Option<&Path>, given: &[Given]) -> Result<Loaded, String> {
    let mut draft = Draft::default();
    let in_file = file.map(read_file).transpose()?.unwrap_or_default();
    let given = [&in_file, given].concat();
    for Given { setting, value, origin, .. } in &given {
        (setting.set)(&mut draft, value).map_err(|problem| unusable(origin, value, &problem))?;
    }
    let replication = replication(&draft);
    let Draft { mut config, name, log, worker_threads, .. } = draft;
    config.replication = replication;
    config.name = name.unwrap_or_else(|| format!("node-{}", config.peer_listen.port()));
    let memory = *config.memory.get_or_insert_with(|| share_of_memory(1));
    let not_given = SHARES.iter().filter(|it| given.iter().all(|g| g.setting.name != it.setting));
    not_given.for_each(|share| (share.set)(&mut config, memory));
    let mut warnings = validate::check(&config).map_err(|problem| problem + SEE)?;
    warnings.extend(more_than_the_machine_has(memory));
    Ok(Loaded { config, log, worker_threads, given, warnings })
}

fn unusable(origin: &str, value: &str, problem: &str) -> String {
    format!("{origin} is {value:?}: {problem}{SEE}")
}

/// N, R and W when any of them is given: N by default as always, R and W by default majorities.
fn replication(draft: &Draft) -> Option<Replication> {
    draft.factor.or(draft.read_quorum).or(draft.write_quorum)?;
    let factor = draft.factor.unwrap_or(Replication::default().factor);
    let quorum = |given: Option<u32>| given.unwrap_or(majority(factor));
    Some(Replication {
        factor,
        read_quorum: quorum(draft.read_quorum),
        write_quorum: quorum(draft.write_quorum),
    })
}

fn read_file(path: &Path) -> Result<Vec<Given>, String> {
    let shown = path.display();
    let text = std::fs::read_to_string(path)
        .map_err(|error| format!("cannot read the configuration file {shown}: {error}"))?;
    let table: toml::Table = toml::from_str(&text).map_err(|error: toml::de::Error| {
        let line = error.span().map_or(1, |span| 1 + text[..span.start].matches('\n').count());
        format!("{shown}, line {line}: not valid TOML: {}", error.message())
    })?;
    let mut given = Vec::new();
    gather(path, "", &table, &mut given)?;
    Ok(given)
}

/// Collects the settings of one table, and of the tables of sections in it.
fn gather(
    path: &Path,
    section: &str,
    table: &toml::Table,
    given: &mut Vec<Given>,
) -> Result<(), String> {
    let is_section = |name: &str| settings::all().any(|setting| setting.section == name);
    for (key, value) in table {
        let name = key.replace('_', "-");
        let found = settings::all().find(|s| s.section == section && s.name == name);
        match (found, value) {
            (Some(setting), value) => given.push(from_file(path, setting, value)?),
            (None, toml::Value::Table(inner)) if section.is_empty() && is_section(&name) => {
                gather(path, &name, inner, given)?;
            }
            (None, _) => return Err(unknown(path, section, key)),
        }
    }
    Ok(())
}

fn from_file(path: &Path, setting: &'static Setting, value: &toml::Value) -> Result<Given, String> {
    let origin = format!("{}: {}", path.display(), setting.path());
    match plain_text(value, setting.is_list()) {
        Some(value) => Ok(Given { setting, value, source: Source::File, origin }),
        None => {
            let problem = format!("give one value: {}", setting.placeholder);
            Err(unusable(&origin, &format!("a TOML {}", value.type_str()), &problem))
        }
    }
}

/// A TOML value as a flag would have it.
fn plain_text(value: &toml::Value, is_list: bool) -> Option<String> {
    match value {
        toml::Value::String(text) => Some(text.clone()),
        toml::Value::Integer(number) => Some(number.to_string()),
        toml::Value::Float(number) => Some(number.to_string()),
        toml::Value::Boolean(switch) => Some(switch.to_string()),
        toml::Value::Array(items) if is_list => {
            let items: Option<Vec<String>> =
                items.iter().map(|item| plain_text(item, false)).collect();
            items.map(|items| items.join(","))
        }
        _ => None,
    }
}

fn unknown(path: &Path, section: &str, key: &str) -> String {
    let name = key.replace('_', "-");
    let advice = match settings::all().find(|setting| setting.name == name) {
        Some(setting) if setting.section.is_empty() => {
            format!("{name} stands at the top, before any table")
        }
        Some(setting) => format!("{name} stands in the table [{}]", setting.section),
        None => nearby(section),
    };
    let key = if section.is_empty() { key.to_owned() } else { format!("{section}.{key}") };
    format!("{}: there is no setting {key:?}; {advice}{SEE}", path.display())
}

/// The names that a table may hold, in words.
fn nearby(section: &str) -> String {
    let in_section = settings::all().filter(|setting| setting.section == section);
    let mut names: Vec<String> = in_section.map(|setting| setting.name.to_owned()).collect();
    let tables =
        settings::all().filter(|setting| section.is_empty() && !setting.section.is_empty());
    names.extend(tables.map(|setting| format!("[{}]", setting.section)));
    names.dedup();
    let place = if section.is_empty() { "at the top" } else { "here" };
    format!("{place} are: {}", names.join(", "))
}

#[cfg(test)]
mod tests;
