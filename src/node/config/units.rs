//! Parsing and formatting of sizes and durations, such as `64MiB`, `500ms` and `3h`.
//!
//! The `format_*` functions are exact and round-trip through the parsers. The `human_*` functions
//! round for display.

use std::time::Duration;

use bytesize::ByteSize;

use crate::config::ParseError;

const SIZE_UNITS: [(&str, u64); 5] =
    [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1)];

const DURATION_UNITS_MS: [(&str, u64); 5] =
    [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)];

/// Parses a size in bytes: a number with an optional unit, such as `512`, `64MB` or `1.5GiB`.
///
/// `KB`, `MB`, `GB` and `TB` are powers of 1000. `KiB`, `MiB`, `GiB` and `TiB` are powers of 1024.
///
/// # Errors
///
/// Returns an error if the text is malformed or the size does not fit in 64 bits.
pub fn parse_size(text: &str) -> Result<u64, ParseError> {
    const EXPECTED: &str = "a size: a number with an optional unit, such as 64MiB, 1.5GiB or 500MB";
    let text = text.trim();
    let bytes = text.parse::<ByteSize>().map(|size| size.as_u64());
    // `ByteSize` saturates instead of reporting an overflow, so the largest size is valid only if
    // it was written as an exact number of bytes.
    let is_exact = text.trim_end_matches('B').parse::<u64>().is_ok();
    bytes.ok().filter(|bytes| *bytes < u64::MAX || is_exact).ok_or(ParseError::Expected(EXPECTED))
}

/// Parses a duration: one or more numbers with units, such as `500ms`, `1.5h` or `1h 30m`.
///
/// # Errors
///
/// Returns an error if the text is malformed or is not a whole number of milliseconds.
pub fn parse_duration(text: &str) -> Result<Duration, ParseError> {
    const EXPECTED: &str =
        "a duration: a number with ms, s, m, h or d, such as 500ms, 1.5h or 1h30m";
    let text = text.trim();
    // `humantime` reads `5M` as five months, which is far more often a mistake for `5m`.
    let parsed = humantime::parse_duration(text).ok().filter(|_| !text.contains('M'));
    let duration = parsed.filter(|duration| u64::try_from(duration.as_millis()).is_ok());
    let duration = duration.ok_or(ParseError::Expected(EXPECTED))?;
    if !duration.subsec_nanos().is_multiple_of(1_000_000) {
        return Err(ParseError::Expected("a duration in whole milliseconds"));
    }
    Ok(duration)
}

/// Formats a size in the largest unit that divides it exactly, such as `64MiB`.
pub fn format_size(bytes: u64) -> String {
    format_with_exact_unit(bytes, &SIZE_UNITS)
}

/// Formats a size in the largest unit that does not exceed it, rounded to one decimal: `1.5 KiB`.
pub fn human_size(bytes: u64) -> String {
    let (name, factor) =
        SIZE_UNITS.iter().find(|(_, factor)| bytes >= *factor).unwrap_or(&("B", 1));
    if *factor == 1 {
        return format!("{bytes} {name}");
    }
    format!("{:.1} {name}", bytes as f64 / *factor as f64)
}

/// Formats a duration in the largest unit that divides it exactly, such as `90s`.
pub fn format_duration(duration: Duration) -> String {
    format_with_exact_unit(
        u64::try_from(duration.as_millis()).unwrap_or(u64::MAX),
        &DURATION_UNITS_MS,
    )
}

/// Formats a duration in the largest unit that does not exceed it, rounded down: `350 ms`, `5 min`.
pub fn human_duration(duration: Duration) -> String {
    human_millis(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}

/// Formats milliseconds like [`human_duration`].
pub fn human_millis(ms: u64) -> String {
    let unit = DURATION_UNITS_MS.iter().find(|(_, unit_ms)| ms >= *unit_ms);
    let (name, unit_ms) = unit.unwrap_or(&("ms", 1));
    format!("{} {}", ms / unit_ms, if *name == "m" { "min" } else { name })
}

/// Formats Unix milliseconds as a UTC time in RFC 3339, such as `2026-01-31T08:00:00Z`.
pub fn human_timestamp(unix_ms: u64) -> String {
    // The last time that RFC 3339 can express, at the end of the year 9999.
    const MAX_UNIX_MS: u64 = 253_402_300_799_000;
    let time = std::time::UNIX_EPOCH + Duration::from_millis(unix_ms.min(MAX_UNIX_MS));
    humantime::format_rfc3339_seconds(time).to_string()
}

/// Formats a latency given in microseconds: `420 µs`, `3.5 ms`, `120 ms`, `1.2 s`.
pub fn human_latency(us: u64) -> String {
    match us {
        ..1_000 => format!("{us} µs"),
        1_000..10_000 => format!("{:.1} ms", us as f64 / 1e3),
        10_000..1_000_000 => format!("{} ms", us / 1000),
        _ => format!("{:.1} s", us as f64 / 1e6),
    }
}

/// Formats an approximate count: `950`, `12.3k`, `4.0M`.
pub fn human_count(count: f64) -> String {
    match count {
        _ if count < 9_999.5 => format!("{:.0}", count.ceil()),
        _ if count < 999_950.0 => format!("{:.1}k", count / 1e3),
        _ => format!("{:.1}M", count / 1e6),
    }
}

/// Formats a number in the largest of `units` that divides it exactly.
fn format_with_exact_unit(number: u64, units: &[(&str, u64)]) -> String {
    let divides = |(_, factor): &&(&str, u64)| number > 0 && number.is_multiple_of(*factor);
    let (name, factor) = units.iter().find(divides).unwrap_or(&units[units.len() - 1]);
    format!("{}{name}", number / factor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_parse_with_and_without_units() {
        let cases = [
            ("0", Some(0)),
            ("512", Some(512)),
            ("512B", Some(512)),
            ("2KiB", Some(2048)),
            ("64 MiB", Some(64 << 20)),
            ("1gib", Some(1 << 30)),
            ("", None),
            ("MiB", None),
            ("64MB", Some(64_000_000)),
            ("1.5GiB", Some(3 << 29)),
            ("-1", None),
            ("99999999999TiB", None),
        ];
        for (text, bytes) in cases {
            assert_eq!(parse_size(text).ok(), bytes, "{text:?}");
        }
    }

    #[test]
    fn durations_need_a_unit() {
        let cases = [
            ("0ms", Some(0)),
            ("500ms", Some(500)),
            ("2s", Some(2000)),
            ("3 h", Some(3 * 3_600_000)),
            ("5m", Some(300_000)),
            ("1d", Some(86_400_000)),
            ("1.5s", Some(1500)),
            ("1h30m", Some(5_400_000)),
            ("500us", None),
            ("18446744073709551615s", None),
            ("5", None),
            ("5M", None),
            ("fast", None),
        ];
        for (text, ms) in cases {
            assert_eq!(parse_duration(text).ok(), ms.map(Duration::from_millis), "{text:?}");
        }
    }

    #[test]
    fn formatted_sizes_and_durations_parse_back_exactly() {
        for bytes in [0, 1, 1000, 1024, 1 << 20, 3 << 30, (1 << 40) + 1, u64::MAX] {
            assert_eq!(parse_size(&format_size(bytes)).ok(), Some(bytes));
        }
        for ms in [0, 1, 999, 1000, 60_000, 90_000, 10_800_000] {
            let duration = Duration::from_millis(ms);
            assert_eq!(parse_duration(&format_duration(duration)).ok(), Some(duration));
        }
    }

    #[test]
    fn human_readable_formats_round_their_values() {
        let times = [0, 1999, 60_000, 90_000_000].map(Duration::from_millis).map(human_duration);
        assert_eq!(times, ["0 ms", "1 s", "1 min", "1 d"]);
        let latencies = [420, 3_540, 120_900, 1_240_000].map(human_latency);
        assert_eq!(latencies, ["420 µs", "3.5 ms", "120 ms", "1.2 s"]);
        let counts = [0.0, 0.5, 950.0, 12_340.0, 999_999.0].map(human_count);
        assert_eq!(counts, ["0", "1", "950", "12.3k", "1.0M"]);
        assert_eq!(human_size(0), "0 B");
        assert_eq!(human_size(1023), "1023 B");
        assert_eq!(human_size(1536), "1.5 KiB");
        assert_eq!(human_size(5 << 30), "5.0 GiB");
    }
}
