//! The value of the `log-level` setting, which has the same syntax in every source.
//!
//! A level on its own applies to Coterie's modules.

use std::fmt;
use std::str::FromStr;

use crate::config::ParseError;

/// The prefix of all of Coterie's log targets.
const COTERIE: &str = "coterie";

/// The directives that apply unless the setting overrides them. They limit libraries to warnings
/// and errors, and three libraries further:
///
/// - chitchat, the gossip library, would warn about every datagram from another cluster, five times
///   per second.
/// - rustls would warn about any invalid input from unauthenticated clients.
/// - lsm-tree would log an error when shutdown cancels a compaction. Turning its log off is safe,
///   because Coterie's LSM engine reports real errors itself.
const DEFAULT_DIRECTIVES: &str =
    "warn,chitchat=error,chitchat::server=warn,rustls=error,lsm_tree=off,coterie=info";

const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

/// The first path segments of Coterie's modules.
const COTERIE_CRATES: [&str; 10] = [
    "coterie::cli",
    "coterie_api",
    "coterie_backup",
    "coterie_client",
    "coterie_core",
    "coterie_net",
    "coterie_node",
    "coterie_redis",
    "coterie_redis_engine",
    "coterie_storage",
];

/// The levels of the server log, such as `debug` or `info,coterie_net=debug`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogFilter(Vec<Directive>);

/// The level of one module and the modules below it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Directive {
    module: String,
    level: &'static str,
}

impl LogFilter {
    /// Returns the complete filter, in the syntax of `tracing`. If two directives name the same
    /// module, the later one applies.
    pub fn to_directives(&self) -> String {
        let given = self.0.iter().map(|Directive { module, level }| format!(",{module}={level}"));
        format!("{DEFAULT_DIRECTIVES}{}", given.collect::<String>())
    }

    /// Returns whether the filter sets the level of a library. At verbose levels, libraries log
    /// entire frames and requests, including values and tokens.
    pub(super) fn names_a_dependency(&self) -> bool {
        self.0.iter().any(|directive| !is_coterie_module(&directive.module))
    }
}

impl Default for LogFilter {
    fn default() -> Self {
        LogFilter(vec![Directive { module: COTERIE.to_owned(), level: "info" }])
    }
}

impl FromStr for LogFilter {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
        let directives: Option<Vec<Directive>> = items.map(parse_directive).collect();
        directives.filter(|all| !all.is_empty()).map(LogFilter).ok_or(ParseError::Expected(
            "off, error, warn, info, debug or trace, or levels for modules, such as \
             info,coterie_net=debug",
        ))
    }
}

impl fmt::Display for LogFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let format = |Directive { module, level }: &Directive| match module.as_str() {
            COTERIE => (*level).to_owned(),
            module => format!("{module}={level}"),
        };
        f.write_str(&self.0.iter().map(format).collect::<Vec<_>>().join(","))
    }
}

/// Parses `LEVEL` or `MODULE=LEVEL`. Unlike in `tracing`, a word on its own is never a module,
/// because a misspelt level would then silence the log.
fn parse_directive(item: &str) -> Option<Directive> {
    let (module, level) = item.split_once('=').unwrap_or((COTERIE, item));
    let level = if level.eq_ignore_ascii_case("warning") { "warn" } else { level };
    let level = LEVELS.into_iter().find(|known| known.eq_ignore_ascii_case(level))?;
    let is_identifier = |word: &str| {
        !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    };
    let is_known = is_coterie_module(module) || !module.starts_with(COTERIE);
    (is_known && module.split("::").all(is_identifier))
        .then(|| Directive { module: module.to_owned(), level })
}

fn is_coterie_module(path: &str) -> bool {
    let is_inside = |root: &&str| {
        path.strip_prefix(root).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
    };
    path == COTERIE || COTERIE_CRATES.iter().any(is_inside)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_are_normalized() {
        for (text, shown) in [
            ("warning", "warn"),
            (" INFO,", "info"),
            ("error, coterie_net::peer=Warning", "error,coterie_net::peer=warn"),
            ("coterie=debug,h2=info", "debug,h2=info"),
        ] {
            let filter: LogFilter = text.parse().expect(text);
            assert_eq!(filter.to_string(), shown);
            assert_eq!(filter.names_a_dependency(), text.contains("h2"));
        }
    }

    #[test]
    fn unknown_levels_and_modules_are_rejected() {
        let levels = ["", "wran", "h2", "info,debgu", "coterie=loud", "coterie_net="];
        let modules = ["=trace", "coterie::[x]=trace", "coterie::net=debug", "coterie_nett=debug"];
        for text in levels.into_iter().chain(modules) {
            assert!(text.parse::<LogFilter>().is_err(), "{text}");
        }
    }
}
