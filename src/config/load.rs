//! Merges flags, environment variables and a TOML file into a [`Config`].
//!
//! The order of precedence, from highest to lowest, is: flags, environment variables, the file,
//! defaults. An error for an unknown key or an invalid value states where the value came from, the
//! value itself, and what was expected.

use std::path::Path;

use crate::config::memory::{DERIVED_SETTINGS, memory_per_node, warning_if_exceeds_machine_memory};
use crate::config::settings::{self, ConfigDraft, Setting};
use crate::config::{Config, LogOptions, Replication, validate};
use crate::protocol::quorum::level::majority_size;

/// The suffix of errors about unknown or invalid settings.
const HELP_HINT: &str = " (see `coterie serve --help`)";

/// The source of a setting's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SettingSource {
    Default,
    File,
    Environment,
    Flag,
    /// Set by an operator at runtime.
    ChangedAtRuntime,
}

impl SettingSource {
    /// Returns the name used in the API and the CLI.
    pub(crate) fn name(self) -> &'static str {
        match self {
            SettingSource::Default => "default",
            SettingSource::File => "file",
            SettingSource::Environment => "environment",
            SettingSource::Flag => "flag",
            SettingSource::ChangedAtRuntime => "changed",
        }
    }
}

/// An unparsed value of a setting, with its source.
#[derive(Clone, Debug)]
pub(crate) struct SettingValue {
    pub(crate) setting: &'static Setting,
    pub(crate) value: String,
    pub(crate) source: SettingSource,
    /// The flag, environment variable or file key that supplied the value.
    pub(crate) origin: String,
}

/// A validated node configuration, together with the options that apply to the whole process, such
/// as logging and the number of threads.
#[derive(Clone, Debug)]
pub(crate) struct LoadedConfig {
    pub(crate) config: Config,
    pub(crate) log: LogOptions,
    /// The number of runtime worker threads. `None` means one per core.
    pub(crate) worker_threads: Option<usize>,
    /// All explicitly set values, from lowest to highest precedence.
    pub(crate) values: Vec<SettingValue>,
    /// Warnings about settings that are valid but risky.
    pub(crate) warnings: Vec<String>,
}

/// Loads the configuration file `file`, if there is one, overrides its settings with `values` from
/// flags and environment variables, and validates the result.
pub(crate) fn load(file: Option<&Path>, values: &[SettingValue]) -> Result<LoadedConfig, String> {
    let mut draft = ConfigDraft::default();
    let file_values = file.map(read_config_file).transpose()?.unwrap_or_default();
    // Later values overwrite earlier ones. The file's values are applied first, so that flags and
    // environment variables override them.
    let values = [&file_values, values].concat();
    for SettingValue { setting, value, origin, .. } in &values {
        (setting.set)(&mut draft, value)
            .map_err(|reason| invalid_value_error(origin, value, &reason))?;
    }
    let replication = user_specified_replication(&draft);
    let ConfigDraft { mut config, name, log, worker_threads, .. } = draft;
    config.replication = replication;
    config.name = name.unwrap_or_else(|| format!("node-{}", config.peer_listen.port()));
    let memory = *config.memory.get_or_insert_with(|| memory_per_node(1));
    // Use the memory limit to derive each size that was not set explicitly.
    let derived = DERIVED_SETTINGS
        .iter()
        .filter(|share| values.iter().all(|value| value.setting.name != share.setting));
    derived.for_each(|share| (share.set)(&mut config, memory));
    let mut warnings = validate::check_config(&config).map_err(|reason| reason + HELP_HINT)?;
    warnings.extend(warning_if_exceeds_machine_memory(memory));
    Ok(LoadedConfig { config, log, worker_threads, values, warnings })
}

fn invalid_value_error(origin: &str, value: &str, reason: &str) -> String {
    format!("{origin} is {value:?}: {reason}{HELP_HINT}")
}

/// Returns the replication factor (N) and the read and write quorums (R and W), or `None` if the
/// user set none of them. If N is unset, it takes its default. If R or W is unset, it is a majority
/// of N.
fn user_specified_replication(draft: &ConfigDraft) -> Option<Replication> {
    draft.replication_factor.or(draft.read_quorum).or(draft.write_quorum)?;
    let factor = draft.replication_factor.unwrap_or(Replication::default().factor);
    let quorum = |value: Option<u32>| value.unwrap_or(majority_size(factor));
    Some(Replication {
        factor,
        read_quorum: quorum(draft.read_quorum),
        write_quorum: quorum(draft.write_quorum),
    })
}

fn read_config_file(path: &Path) -> Result<Vec<SettingValue>, String> {
    let file = path.display();
    let text = std::fs::read_to_string(path)
        .map_err(|error| format!("cannot read the configuration file {file}: {error}"))?;
    let table: toml::Table = toml::from_str(&text).map_err(|error: toml::de::Error| {
        let line = error.span().map_or(1, |span| 1 + text[..span.start].matches('\n').count());
        format!("{file}, line {line}: invalid TOML: {}", error.message())
    })?;
    let mut values = Vec::new();
    collect_settings(path, "", &table, &mut values)?;
    Ok(values)
}

/// Appends the settings found in the TOML `table` to `values`. At the top level (`section` is
/// empty), also collects the settings of each section table, such as `[ring]`.
fn collect_settings(
    path: &Path,
    section: &str,
    table: &toml::Table,
    values: &mut Vec<SettingValue>,
) -> Result<(), String> {
    let is_section = |name: &str| settings::all().any(|setting| setting.section == name);
    for (key, value) in table {
        let name = key.replace('_', "-");
        let found = settings::all().find(|s| s.section == section && s.name == name);
        match (found, value) {
            (Some(setting), value) => values.push(setting_value_from_toml(path, setting, value)?),
            (None, toml::Value::Table(inner)) if section.is_empty() && is_section(&name) => {
                collect_settings(path, &name, inner, values)?;
            }
            (None, _) => return Err(unknown_key_error(path, section, key)),
        }
    }
    Ok(())
}

fn setting_value_from_toml(
    path: &Path,
    setting: &'static Setting,
    value: &toml::Value,
) -> Result<SettingValue, String> {
    let origin = format!("{}: {}", path.display(), setting.toml_path());
    match to_flag_syntax(value, setting.is_list()) {
        Some(value) => Ok(SettingValue { setting, value, source: SettingSource::File, origin }),
        None => {
            let kind = value.type_str();
            let placeholder = setting.placeholder;
            Err(format!("{origin} is a TOML {kind}; expected a single value ({placeholder})"))
        }
    }
}

/// Converts a TOML value to the string that would be passed to the equivalent command-line flag.
/// Returns `None` for TOML types that no flag can express.
fn to_flag_syntax(value: &toml::Value, is_list: bool) -> Option<String> {
    match value {
        toml::Value::String(text) => Some(text.clone()),
        toml::Value::Integer(number) => Some(number.to_string()),
        toml::Value::Float(number) => Some(number.to_string()),
        toml::Value::Boolean(flag) => Some(flag.to_string()),
        toml::Value::Array(items) if is_list => {
            let items: Option<Vec<String>> =
                items.iter().map(|item| to_flag_syntax(item, false)).collect();
            items.map(|items| items.join(","))
        }
        _ => None,
    }
}

/// Builds the error message for an unknown key in the configuration file. If the key is a setting
/// from another section, the message names that section. Otherwise it lists the valid keys.
fn unknown_key_error(path: &Path, section: &str, key: &str) -> String {
    let name = key.replace('_', "-");
    let hint = match settings::all().find(|setting| setting.name == name) {
        Some(setting) if setting.section.is_empty() => {
            format!("{name} belongs at the top level, before any table")
        }
        Some(setting) => format!("{name} belongs in the table [{}]", setting.section),
        None => describe_valid_keys(section),
    };
    let key = if section.is_empty() { key.to_owned() } else { format!("{section}.{key}") };
    format!("{}: unknown setting {key:?}; {hint}{HELP_HINT}", path.display())
}

/// Returns a sentence that lists the valid keys of the TOML table `section`, for use in an error
/// message.
fn describe_valid_keys(section: &str) -> String {
    let in_section = settings::all().filter(|setting| setting.section == section);
    let mut names: Vec<String> = in_section.map(|setting| setting.name.to_owned()).collect();
    let tables =
        settings::all().filter(|setting| section.is_empty() && !setting.section.is_empty());
    names.extend(tables.map(|setting| format!("[{}]", setting.section)));
    names.dedup();
    let label =
        if section.is_empty() { "valid top-level keys" } else { "valid keys in this table" };
    format!("{label} are: {}", names.join(", "))
}

#[cfg(test)]
mod tests;
