//! Parses durations on the command line.

use std::time::Duration;

use coterie_node::config::units::parse_duration;

/// Parses a duration argument that must be greater than zero.
pub(super) fn positive_duration(text: &str) -> anyhow::Result<Duration> {
    match parse_duration(text)? {
        Duration::ZERO => anyhow::bail!("must be greater than 0"),
        duration => Ok(duration),
    }
}
