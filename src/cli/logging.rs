//! Where logs go: to stderr, as text or as JSON, filtered, one line for each event.

use std::io::{self, Write};

use tracing_subscriber::{EnvFilter, reload};

use crate::cli::failure::{Failure, Result};
use crate::cli::output;
use crate::config::load::{Given, Loaded, Source};
use crate::config::running::SetLogLevel;
use crate::config::settings::{self, LOG_LEVEL_NAME};
use crate::config::{LogFormat, LogOptions};
use crate::node::context::audit::escaped;

/// Libraries log only that something is wrong. Gossip's would warn of each datagram of another
/// cluster, five times a second, and that of TLS of whatever strangers send. The engine tells
/// the errors of its tree itself, which counts a merge that a stop ends as one.
const LIBRARIES: &str = "warn,chitchat=error,chitchat::server=warn,rustls=error,lsm_tree=off";

const LEVELS: [&str; 5] = ["error", "warn", "info", "debug", "trace"];

const RUST_LOG: &str = "RUST_LOG";

/// Starts the log, and returns the way to change its level.
pub(crate) fn start(options: &LogOptions) -> Result<SetLogLevel> {
    let filter = filter(options, std::env::var(RUST_LOG).ok())?;
    let at_start = filter.to_string();
    let logs = tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| Line);
    let (set_level, started) = match options.format {
        LogFormat::Text => {
            let logs = logs.with_ansi(false).with_filter_reloading();
            (level_setter(logs.reload_handle(), at_start), logs.try_init())
        }
        LogFormat::Json => {
            let logs = logs.json().flatten_event(true).with_filter_reloading();
            (level_setter(logs.reload_handle(), at_start), logs.try_init())
        }
    };
    started.map_err(Failure::cannot("start logging"))?;
    Ok(set_level)
}

/// Records `RUST_LOG` as the source of the log level, where it is that.
pub(crate) fn note_rust_log(loaded: &mut Loaded) {
    let value = std::env::var(RUST_LOG).ok().filter(|value| !value.trim().is_empty());
    let setting = settings::all().find(|setting| setting.name == LOG_LEVEL_NAME);
    if let (None, Some(value), Some(setting)) = (&loaded.log.level, value, setting) {
        loaded.log.level = Some(value.clone());
        let source = Source::Environment;
        let origin = RUST_LOG.to_owned();
        loaded.given.push(Given { setting, value, source, origin });
    }
}

fn level_setter<S: 'static>(handle: reload::Handle<EnvFilter, S>, at_start: String) -> SetLogLevel {
    Box::new(move |level| {
        let directives = level.map_or(Ok(at_start.clone()), own_directives)?;
        let filter = EnvFilter::try_new(directives).map_err(|error| error.to_string())?;
        handle.reload(filter).map_err(|error| error.to_string())
    })
}

/// The directives for a level that is set while the node runs. They reach Coterie's own modules
/// only: libraries log whole frames and requests at their lower levels, with values and tokens.
fn own_directives(level: &str) -> Result<String, String> {
    let is_word = |word: &str| word.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'_');
    let is_own = |it: &str| it.split("::").next() == Some("coterie") && it.split("::").all(is_word);
    let mut directives = format!("{LIBRARIES},coterie=info");
    for item in level.split(',').map(str::trim) {
        let (module, wanted) = item.split_once('=').unwrap_or(("coterie", item));
        if !is_own(module) || !LEVELS.contains(&wanted) {
            return Err(format!(
                "log-level is {level:?}: give error, warn, info, debug or trace, or levels for \
                 Coterie's modules as in info,coterie::net=debug; the logs of libraries can show \
                 values and tokens, so their levels take a restart"
            ));
        }
        directives += &format!(",{module}={wanted}");
    }
    Ok(directives)
}

/// Takes one event and writes it to stderr as one line, whatever clients have put into keys and
/// names: a line break would let them write events of their own, and terminals obey escape codes.
struct Line;

impl Write for Line {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(event);
        let line = escaped(text.strip_suffix('\n').unwrap_or(&text)) + "\n";
        output::tell(io::stderr().lock(), line.as_bytes());
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The setting wins over `RUST_LOG`, and that over the default. A bare level is about our own logs.
fn filter(options: &LogOptions, rust_log: Option<String>) -> Result<EnvFilter> {
    let is_bare = |level: &str| LEVELS.contains(&level.trim());
    let directives = match (&options.level, rust_log) {
        (Some(level), _) if is_bare(level) => format!("{LIBRARIES},coterie={level}"),
        (Some(directives), _) => directives.clone(),
        (None, Some(directives)) if !directives.trim().is_empty() => directives,
        (None, _) => format!("{LIBRARIES},coterie=info"),
    };
    EnvFilter::try_new(&directives).map_err(|error| {
        let right = "give error, warn, info, debug or trace, or directives as in coterie=debug";
        Failure::usage(format!("log-level is {directives:?}: {error}; {right}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(level: Option<&str>, rust_log: Option<&str>) -> Option<String> {
        let options = LogOptions { level: level.map(str::to_owned), ..LogOptions::default() };
        filter(&options, rust_log.map(str::to_owned)).ok().map(|filter| filter.to_string())
    }

    #[test]
    fn the_setting_wins_over_the_variable() {
        assert_eq!(chosen(Some("h2=trace"), Some("error")).as_deref(), Some("h2=trace"));
        assert_eq!(chosen(None, Some("error")).as_deref(), Some("error"));
        let default = chosen(None, None).expect("a filter");
        assert!(
            default.contains("coterie=info") && default.contains("chitchat=error"),
            "{default}"
        );
        let debug = chosen(Some("debug"), None).expect("a filter");
        assert!(debug.contains("coterie=debug") && debug.contains("warn"), "{debug}");
    }

    #[test]
    fn an_event_is_one_line_without_escape_codes() {
        let text = "key=ö\n2026 ERROR forged \x1b[2J\r\u{9b}31m\x7f";
        let line = r"key=ö\n2026 ERROR forged \u001b[2J\u000d\u009b31m\u007f";
        assert_eq!(escaped(text), line);
        let json = format!("\"{}\"", escaped("ö\u{9b}\x7f"));
        assert_eq!(serde_json::from_str::<String>(&json).expect("JSON"), "ö\u{9b}\x7f");
    }

    #[test]
    fn a_running_node_takes_levels_for_its_own_modules_only() {
        let own = own_directives("error, coterie::net=debug").expect("its own");
        let filter = EnvFilter::new(own).to_string();
        assert!(filter.contains("coterie=error") && !filter.contains("coterie=info"), "{filter}");
        assert!(filter.contains("coterie::net=debug"), "{filter}");
        for other in ["h2=trace", "debug,ureq=trace", "=trace", "coterie::[x]=trace", "h2", ""] {
            assert!(own_directives(other).is_err(), "{other}");
        }
    }

    #[test]
    fn nonsense_is_refused() {
        assert_eq!(chosen(Some("coterie=loud"), None), None);
    }
}
