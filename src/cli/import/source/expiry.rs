//! Parses the expiry time in a cell.
//!
//! A time in the wrong unit would skip a row as expired, or keep it for years. Numbers are therefore
//! accepted only in a range in which seconds, milliseconds and durations cannot be confused.

use std::ops::Range;

use anyhow::{Context, bail};
use chrono::{DateTime, NaiveDate, NaiveDateTime, NaiveTime};

use super::document::excerpt;

/// The Unix times from 1973 to 5138, in seconds.
const PLAUSIBLE_SECONDS: Range<f64> = 1e8..1e11;

/// How files spell the absence of an expiry time.
const NO_TIME: [&str; 4] = ["", "null", "\\N", "infinity"];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum ExpiryFormat {
    /// Unix seconds.
    #[default]
    Seconds,
    /// Unix milliseconds.
    Milliseconds,
    /// Dates and times without a zone, which are in UTC.
    Utc,
}

/// Returns the time in Unix milliseconds, or `None` if `text` is 0 or one of [`NO_TIME`].
pub(super) fn parse_expiry(text: &str, format: ExpiryFormat) -> anyhow::Result<Option<u64>> {
    let text = text.trim();
    if NO_TIME.iter().any(|word| word.eq_ignore_ascii_case(text)) {
        return Ok(None);
    }
    if let Ok(number) = text.parse::<f64>() {
        return (number != 0.0).then(|| convert_number(number, text, format)).transpose();
    }
    let spaced = text.replacen('T', " ", 1);
    let time = match DateTime::parse_from_str(&spaced, "%Y-%m-%d %H:%M:%S%.f%#z") {
        Ok(time) => time.to_utc(),
        Err(_) => {
            let date = NaiveDate::parse_from_str(&spaced, "%Y-%m-%d");
            let time = NaiveDateTime::parse_from_str(&spaced, "%Y-%m-%d %H:%M:%S%.f");
            let time = time.or(date.map(|date| date.and_time(NaiveTime::MIN))).ok();
            // A year such as the 31 in 31-01-30 is really a day.
            let time = time.filter(|_| text.find('-') == Some(4)).with_context(|| {
                format!("{} is neither a Unix time nor like 2030-01-31T12:00:00Z", excerpt(text))
            })?;
            if format != ExpiryFormat::Utc {
                bail!("{text} has no time zone; if it is in UTC, pass --expiry-format utc");
            }
            time.and_utc()
        }
    };
    Ok(Some(u64::try_from(time.timestamp_millis()).unwrap_or(0)))
}

fn convert_number(number: f64, text: &str, format: ExpiryFormat) -> anyhow::Result<u64> {
    if let Some((mantissa, _)) = text.split_once(['e', 'E'])
        && (mantissa.bytes().filter(u8::is_ascii_digit).count() as f64) < number.log10()
    {
        bail!("{text} was rounded, as by a spreadsheet; save the column with all its digits");
    }
    let is_seconds = PLAUSIBLE_SECONDS.contains(&number);
    let is_milliseconds = PLAUSIBLE_SECONDS.contains(&(number / 1e3));
    // All milliseconds in these ranges are exact in an `f64`.
    match format {
        ExpiryFormat::Milliseconds if is_milliseconds => Ok(number.round() as u64),
        ExpiryFormat::Seconds | ExpiryFormat::Utc if is_seconds => {
            Ok((number * 1e3).round() as u64)
        }
        _ if is_seconds => bail!("{text} looks like seconds; pass --expiry-format seconds"),
        _ if is_milliseconds => {
            bail!("{text} looks like milliseconds; pass --expiry-format milliseconds");
        }
        _ => {
            bail!("{} is not a Unix time in seconds or milliseconds; use 0 for none", excerpt(text))
        }
    }
}
