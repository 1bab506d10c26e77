//! Reads the URI of a request: the keyspace and the key in its path, and the options in its query.
//!
//! The paths are `/kv/{key}`, `/v1/{keyspace}/{key}` and `/v1/{keyspace}`. A key is all that
//! follows its slash, percent-decoded once. Slashes, empty segments and dots are part of it:
//! nothing is normalised here. (Some clients do so before they send; they send `..` as `%2e%2e`,
//! or are told not to, as by curl's `--path-as-is`.)
//!
//! A parameter that a request does not know is refused, since ignoring a misspelt `w=3` would
//! answer with a guarantee that nobody asked for.

use std::str::FromStr;
use std::time::Duration;

use axum::extract::Query;
use axum::http::Uri;
use bytes::Bytes;
use percent_encoding::percent_decode_str;

use crate::api::deadline;
use crate::codec::{self, Result, invalid};
use crate::config::{Limits, units};
use crate::node::service::listing::ListRequest;
use crate::node::service::watch::WatchRequest;
use crate::proto::v1;
use crate::protocol::kv::{Guarantee, Replicas, RequestError, RequestOptions};
use crate::protocol::listing::LIST_ROWS_MAX;
use crate::protocol::quorum::level::Level;
use crate::protocol::watch::Selection;
use crate::types::Key;

/// A kind of request for keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Kind {
    /// Its name with an article.
    pub(crate) name: &'static str,
    pub(crate) takes: &'static [&'static str],
}

/// GET and HEAD of a key.
pub(crate) const READ: Kind = Kind {
    name: "a read",
    takes: &["r", "level", "timeout", "context", "one", "consistency", "max_staleness"],
};
pub(crate) const PUT: Kind =
    Kind { name: "a PUT", takes: &["w", "level", "timeout", "sloppy", "context", "ttl"] };
/// DELETE, and POST of a transaction.
pub(crate) const WRITE: Kind =
    Kind { name: "a write", takes: &["w", "level", "timeout", "sloppy", "context"] };
/// GET of a keyspace.
pub(crate) const LIST: Kind = Kind {
    name: "a listing",
    takes: &[
        "prefix",
        "limit",
        "cursor",
        "keys_only",
        "r",
        "level",
        "timeout",
        "consistency",
        "max_staleness",
    ],
};

/// Names the operation of a POST. One to a keyspace that has none is a transaction.
pub(crate) const OP: &str = "op";
/// Has a GET watch rather than read.
pub(crate) const WATCH: &str = "watch";

/// The parameters of a request for keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Asked {
    /// How it is to be served; the keyspace stands in the path.
    pub(crate) options: RequestOptions,
    /// How long a value lives; the node judges how long it may.
    pub(crate) ttl: Option<Duration>,
    /// Whether a key with several siblings is refused.
    pub(crate) one: bool,
    /// How much an increment adds.
    pub(crate) by: i64,
    pub(crate) listing: ListRequest,
}

/// Reads the query of a request for keys. An explicit `r` or `w` wins over a level.
pub(crate) fn asked(kind: Kind, uri: &Uri, limits: &Limits) -> Result<Asked> {
    let mut asked = Asked { by: 1, ..Asked::default() };
    let mut count = None;
    let mut level = None;
    let mut sloppy = None;
    let mut consistency = v1::Consistency::Unspecified;
    let mut max_staleness = None;
    each_known(uri, kind.takes, kind.name, |name, value| {
        let Asked { options, listing, ttl, one, by } = &mut asked;
        match name {
            "r" | "w" => count = Some(number(name, &value)?),
            "level" => level = Some(value.parse::<Level>().map_err(|it| invalid(name, it))?),
            "timeout" => options.timeout = Some(timeout(&value, limits)?),
            "ttl" => *ttl = Some(life(&value)?),
            "sloppy" => sloppy = Some(truth(name, &value)?),
            "consistency" => consistency = promise(&value)?,
            "max_staleness" => max_staleness = Some(duration(name, &value)?),
            "one" => *one = truth(name, &value)?,
            "by" => *by = added(&value)?,
            "prefix" => listing.prefix = value.into(),
            "limit" => listing.limit = Some(rows(&value)?),
            "cursor" => listing.cursor = Some(value),
            "keys_only" => listing.keys_only = truth(name, &value)?,
            // Read by `posted`.
            OP => {}
            _ => options.seen = Some(codec::seen(&value)?),
        }
        Ok(())
    })?;
    let replicas = count.map(Replicas::Count).or(level.map(Replicas::Level));
    let fresh = codec::consistency(consistency, max_staleness)?;
    let fresh = fresh.map_or(Guarantee::Default, Guarantee::Fresh);
    asked.options.guarantee = Guarantee::of_quorum(replicas, sloppy).and(fresh)?;
    Ok(asked)
}

/// The one of these that a POST names by `op`.
pub(crate) fn posted<'a, T>(uri: &Uri, posts: &'a [(&str, T)]) -> Result<&'a T> {
    let right = || posts.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
    let named = pairs(uri)?.into_iter().find(|(name, _)| name == OP);
    let missing = || invalid(OP, format!("is absent; a POST to a key takes one of {}", right()));
    let (_, value) = named.ok_or_else(missing)?;
    let found = posts.iter().find(|(name, _)| *name == value);
    let unknown = || invalid(OP, format!("{value:?} is unknown; use one of {}", right()));
    found.map(|(_, post)| post).ok_or_else(unknown)
}

/// Whether the query has this parameter.
pub(crate) fn has(uri: &Uri, wanted: &str) -> bool {
    pairs(uri).is_ok_and(|pairs| pairs.iter().any(|(name, _)| name == wanted))
}

/// Reads the query of a watch, of a keyspace or of one key of it.
pub(crate) fn watch(uri: &Uri, key: Option<Key>) -> Result<WatchRequest> {
    let takes: &[&'static str] =
        if key.is_some() { &[WATCH, "from"] } else { &[WATCH, "prefix", "from"] };
    let selection = key.map_or(Selection::Prefix(Bytes::new()), Selection::Key);
    let mut asked = WatchRequest { selection, from: None };
    each_known(uri, takes, "a watch here", |name, value| {
        match name {
            "prefix" => asked.selection = Selection::Prefix(value.into()),
            "from" => asked.from = Some(value),
            name if !truth(name, &value)? => {
                return Err(invalid(name, "is false; leave it out to read, or give true"));
            }
            _ => {}
        }
        Ok(())
    })?;
    Ok(asked)
}

/// The key that `/ring` is asked for, and its keyspace where it is named.
pub(crate) fn ring_key(uri: &Uri) -> Result<Option<(String, RequestOptions)>> {
    let pairs = pairs(uri)?;
    let named = |wanted: &str| pairs.iter().find(|(name, _)| name == wanted).map(|(_, it)| it);
    match (pairs.len(), named("key"), named("keyspace")) {
        (0, ..) => Ok(None),
        (1, Some(key), None) => Ok(Some((key.clone(), RequestOptions::default()))),
        (2, Some(key), Some(keyspace)) => {
            let keyspace = Some(keyspace.as_str().into());
            Ok(Some((key.clone(), RequestOptions { keyspace, ..RequestOptions::default() })))
        }
        _ => Err(invalid("query", "/ring takes key, and with it keyspace")),
    }
}

/// Reads the query of `/inspect`.
pub(crate) fn inspected(uri: &Uri) -> Result<v1::InspectRequest> {
    let mut asked = v1::InspectRequest::default();
    each_known(uri, &["key", "keyspace"], "/inspect", |name, value| {
        *(if name == "key" { &mut asked.key } else { &mut asked.keyspace }) = value;
        Ok(())
    })?;
    Ok(asked)
}

/// Whether `/readyz` is asked about quorums, too.
pub(crate) fn asks_quorum(uri: &Uri) -> Result<bool> {
    match pairs(uri)?.as_slice() {
        [] => Ok(false),
        [(name, value)] if name == "quorum" => truth("quorum", value),
        _ => Err(invalid("query", "/readyz takes one parameter, quorum")),
    }
}

/// Takes the parameters of a query in turn, each once and only those that its request has.
fn each_known(
    uri: &Uri,
    takes: &[&'static str],
    who: &str,
    mut take: impl FnMut(&'static str, String) -> Result<()>,
) -> Result<()> {
    let mut seen: Vec<&'static str> = Vec::new();
    for (name, value) in pairs(uri)? {
        let Some(known) = takes.iter().find(|known| **known == name) else {
            let right = format!("{who} takes {}", takes.join(", "));
            return Err(invalid("query", format!("{name:?} is not a parameter here; {right}")));
        };
        if seen.contains(known) {
            return Err(invalid(known, "is given twice"));
        }
        seen.push(known);
        take(known, value)?;
    }
    Ok(())
}

fn pairs(uri: &Uri) -> Result<Vec<(String, String)>> {
    let Query(pairs) =
        Query::try_from_uri(uri).map_err(|error| invalid("query", error.body_text()))?;
    Ok(pairs)
}

/// The life of a value.
pub(crate) fn life(value: &str) -> Result<Duration> {
    let wrong = |right| invalid("ttl", format!("{value:?} is not a ttl; {right}"));
    units::parse_duration(value).map_err(wrong)
}

fn added(value: &str) -> Result<i64> {
    let right = format!("use {} to {}", i64::MIN, i64::MAX);
    value.parse().map_err(|_| invalid("by", format!("{value:?} is not a whole number; {right}")))
}

fn promise(value: &str) -> Result<v1::Consistency> {
    match value {
        "linearizable" => Ok(v1::Consistency::Linearizable),
        "lease" => Ok(v1::Consistency::Lease),
        "stale" => Ok(v1::Consistency::Stale),
        _ => {
            let right = "use linearizable, lease or stale";
            Err(invalid("consistency", format!("{value:?} is not a consistency; {right}")))
        }
    }
}

fn number(name: &'static str, value: &str) -> Result<u32> {
    let positive = value.parse().ok().filter(|number| *number > 0);
    positive.ok_or_else(|| {
        invalid(name, format!("{value:?} is not a number of replicas; use 1 or more"))
    })
}

fn rows(value: &str) -> Result<u32> {
    plain_number(value).ok_or_else(|| {
        let right = format!("use 1 to {LIST_ROWS_MAX}");
        invalid("limit", format!("{value:?} is not a number of rows; {right}"))
    })
}

fn truth(name: &'static str, value: &str) -> Result<bool> {
    value.parse().map_err(|_| invalid(name, format!("{value:?} is neither true nor false")))
}

fn timeout(value: &str, limits: &Limits) -> Result<Duration> {
    let asked = duration("timeout", value)?;
    if asked.is_zero() {
        return Err(no_duration("timeout", value));
    }
    let max = limits.request_timeout_max;
    if asked > max {
        let limit = format!("request_timeout_max is {} ms", max.as_millis());
        return Err(invalid("timeout", format!("{limit}; got {value:?}")));
    }
    Ok(deadline::time_to_answer(asked))
}

fn duration(name: &'static str, value: &str) -> Result<Duration> {
    let whole = |unit: &str| value.strip_suffix(unit).and_then(plain_number);
    let ms = whole("ms").or(whole("")).map(Duration::from_millis);
    let duration = ms.or(whole("s").map(Duration::from_secs));
    duration.ok_or_else(|| no_duration(name, value))
}

/// A number of digits alone; `parse` would take a sign.
pub(crate) fn plain_number<T: FromStr>(digits: &str) -> Option<T> {
    if digits.bytes().all(|byte| byte.is_ascii_digit()) { digits.parse().ok() } else { None }
}

fn no_duration(name: &'static str, value: &str) -> RequestError {
    let right = "use milliseconds, as in 500 or 500ms, or seconds, as in 2s";
    invalid(name, format!("{value:?} is not a {name}; {right}"))
}

const DEFAULT_PREFIX: &str = "/kv/";
const KEYSPACES_PREFIX: &str = "/v1/";

/// The keyspace and the key that a path names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    /// `None` for the default one, by `/kv/`.
    pub(crate) keyspace: Option<String>,
    pub(crate) key: String,
}

pub(crate) fn place(path: &str) -> Result<Place> {
    let Some(rest) = path.strip_prefix(KEYSPACES_PREFIX) else {
        let raw = path.strip_prefix(DEFAULT_PREFIX).unwrap_or_default();
        return Ok(Place { keyspace: None, key: decoded("key", raw, "/kv/{key}")? });
    };
    let (keyspace, key) = rest.split_once('/').unwrap_or((rest, ""));
    let keyspace = Some(decoded("keyspace", keyspace, "/v1/{keyspace}/{key}")?);
    Ok(Place { keyspace, key: decoded("key", key, "/v1/{keyspace}/{key}")? })
}

/// The keyspace that `/v1/{keyspace}` names.
pub(crate) fn keyspace(path: &str) -> Result<String> {
    let raw = path.strip_prefix(KEYSPACES_PREFIX).unwrap_or_default();
    decoded("keyspace", raw, "/v1/{keyspace}")
}

/// Whether the path begins with a keyspace's name.
pub(crate) fn names_keyspace(path: &str) -> bool {
    path.starts_with(KEYSPACES_PREFIX)
}

fn decoded(field: &'static str, raw: &str, right: &str) -> Result<String> {
    if raw.is_empty() {
        return Err(invalid(field, format!("is empty; the path is {right}")));
    }
    if let Some(escape) = malformed_escape(raw) {
        let right = "use % and two hexadecimal digits, and %25 for % itself";
        return Err(invalid(field, format!("{escape:?} is not an escape; {right}")));
    }
    let not_utf8 = |_| invalid(field, format!("{raw:?} is not UTF-8 once percent-decoded"));
    percent_decode_str(raw).decode_utf8().map(String::from).map_err(not_utf8)
}

/// The first `%` that two hexadecimal digits do not follow, with what follows it instead.
fn malformed_escape(raw: &str) -> Option<String> {
    let is_hex = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_hexdigit);
    let (at, _) = raw.match_indices('%').find(|(at, _)| {
        let rest = &raw.as_bytes()[at + 1..];
        !(is_hex(rest.first()) && is_hex(rest.get(1)))
    })?;
    Some(raw[at..].chars().take(3).collect())
}

#[cfg(test)]
mod tests {
    use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
    use proptest::prelude::*;

    use super::*;
    use crate::protocol::consistency::Consistency;
    use crate::protocol::kv::Seen;
    use crate::types::{Incarnation, Timestamp, Version};

    fn parse(kind: Kind, query: &str) -> Result<Asked> {
        let uri: Uri = format!("/kv/k{query}").parse().expect("a valid URI");
        asked(kind, &uri, &Limits::default())
    }

    /// The options of a query that changes one thing.
    fn only(change: impl FnOnce(&mut Asked)) -> Result<Asked> {
        let mut asked = Asked { by: 1, ..Asked::default() };
        change(&mut asked);
        Ok(asked)
    }

    fn quorum(replicas: Option<Replicas>, sloppy: Option<bool>) -> Result<Asked> {
        only(|o| o.options.guarantee = Guarantee::Quorum { replicas, sloppy })
    }

    fn count(count: u32) -> Result<Asked> {
        quorum(Some(Replicas::Count(count)), None)
    }

    #[test]
    fn parameters_become_options() {
        let millis = |n| move |o: &mut Asked| o.options.timeout = Some(Duration::from_millis(n));
        assert_eq!(parse(READ, ""), only(|_| ()));
        assert_eq!(parse(READ, "?"), only(|_| ()));
        assert_eq!(parse(READ, "?r=2"), count(2));
        assert_eq!(parse(WRITE, "?w=1"), count(1));
        assert_eq!(parse(READ, "?level=ALL"), quorum(Some(Replicas::Level(Level::All)), None));
        assert_eq!(parse(READ, "?timeout=500ms"), only(millis(400)));
        assert_eq!(parse(READ, "?timeout=2s"), only(millis(1900)));
        assert_eq!(parse(READ, "?timeout=250"), only(millis(200)));
        assert_eq!(parse(WRITE, "?sloppy=false"), quorum(None, Some(false)));
        assert_eq!(parse(WRITE, "?sloppy=true"), quorum(None, Some(true)));
        assert_eq!(parse(PUT, "?ttl=90s"), only(|o| o.ttl = Some(Duration::from_secs(90))));
        assert_eq!(parse(PUT, "?ttl=2h&w=2").map(|o| o.ttl), Ok(Some(Duration::from_secs(7200))));
        let version = Version { timestamp: Timestamp(1), incarnation: Incarnation(2) };
        let query = format!("?context={version}");
        assert_eq!(parse(WRITE, &query), only(|o| o.options.seen = Some(Seen::Version(version))));
        assert_eq!(parse(READ, &query), only(|o| o.options.seen = Some(Seen::Version(version))));
    }

    #[test]
    fn reads_say_how_fresh_they_must_be() {
        let promise = |consistency| only(|o| o.options.guarantee = Guarantee::Fresh(consistency));
        let linearizable = promise(Consistency::Linearizable);
        assert_eq!(parse(READ, "?consistency=linearizable"), linearizable);
        assert_eq!(parse(READ, "?consistency=lease"), promise(Consistency::Lease));
        let stale = promise(Consistency::Stale { max_staleness: Duration::from_millis(500) });
        assert_eq!(parse(READ, "?consistency=stale&max_staleness=500ms"), stale);
        assert_eq!(parse(READ, "?max_staleness=500&consistency=stale"), stale);
    }

    #[test]
    fn a_number_wins_over_a_level_in_either_order() {
        assert_eq!(parse(READ, "?r=1&level=all"), count(1));
        assert_eq!(parse(WRITE, "?level=all&w=1"), count(1));
    }

    #[test]
    fn what_is_wrong_is_named_with_what_would_be_right() {
        let cases = [
            (READ, "?q=1", vec!["query: ", "\"q\"", "a read takes r, level, timeout, context"]),
            (READ, "?w=1", vec!["query: ", "\"w\"", "a read takes r"]),
            (WRITE, "?r=1", vec!["query: ", "\"r\"", "a write takes w"]),
            (READ, "?sloppy=true", vec!["query: ", "\"sloppy\""]),
            (READ, "?R=1", vec!["query: ", "\"R\""]),
            (READ, "?r=0", vec!["r: ", "\"0\"", "1 or more"]),
            (READ, "?r=two", vec!["r: ", "\"two\"", "1 or more"]),
            (READ, "?r=-1", vec!["r: ", "\"-1\""]),
            (READ, "?r=4294967296", vec!["r: ", "\"4294967296\""]),
            (READ, "?r", vec!["r: ", "\"\""]),
            (READ, "?r=1&r=2", vec!["r: ", "twice"]),
            (READ, "?level=most", vec!["level: ", "\"most\"", "one, quorum or all"]),
            (WRITE, "?sloppy=maybe", vec!["sloppy: ", "\"maybe\"", "true nor false"]),
            (READ, "?consistency=strong", vec!["consistency: ", "\"strong\"", "lease or stale"]),
            (READ, "?consistency=stale", vec!["max_staleness: ", "is absent"]),
            (READ, "?max_staleness=1s", vec!["max_staleness: ", "consistency stale"]),
            (READ, "?consistency=stale&max_staleness=x", vec!["max_staleness: ", "\"x\""]),
            (READ, "?consistency=lease&max_staleness=1", vec!["max_staleness: ", "stale"]),
            (WRITE, "?consistency=lease", vec!["query: ", "\"consistency\"", "a write takes w"]),
            (PUT, "?ttl=30", vec!["ttl: ", "\"30\" is not a ttl", "ms, s, m, h or d"]),
            (PUT, "?ttl=1s&ttl=2s", vec!["ttl: ", "twice"]),
            (WRITE, "?ttl=30s", vec!["query: ", "\"ttl\"", "a write takes w"]),
            (READ, "?ttl=30s", vec!["query: ", "\"ttl\"", "a read takes r"]),
            (WRITE, "?context=1", vec!["context: ", "\"1\"", "receipt's version"]),
        ];
        for (kind, query, parts) in cases {
            let error = parse(kind, query).expect_err(query).to_string();
            for part in parts {
                assert!(error.contains(part), "{query}: {error}");
            }
        }
    }

    #[test]
    fn timeouts_are_refused_when_malformed_zero_or_above_the_limit() {
        for value in ["", "0", "0s", "ms", "s", "-5", "%2B5", "1.5s", "5m", "5 s", "fast"] {
            let error = parse(READ, &format!("?timeout={}", value.replace(' ', "%20")));
            let error = error.expect_err(value).to_string();
            assert!(error.contains("is not a timeout; use milliseconds"), "{value}: {error}");
        }
        let error = parse(READ, "?timeout=61s").expect_err("above").to_string();
        assert_eq!(error, "timeout: request_timeout_max is 60000 ms; got \"61s\"");
        assert!(parse(READ, "?timeout=60s").is_ok());
    }

    #[test]
    fn a_watch_takes_its_own_parameters_and_nothing_else() {
        let uri = |query: &str| -> Uri { format!("/v1/k?{query}").parse().expect("a URI") };
        assert!(has(&uri("prefix=a&watch=true"), WATCH) && !has(&uri("prefix=watch"), WATCH));
        let asked = watch(&uri("watch=true&prefix=a%3A&from=01"), None);
        let selection = Selection::Prefix(Bytes::from("a:"));
        let from = Some("01".to_owned());
        assert_eq!(asked, Ok(WatchRequest { selection, from }));
        let selection = Selection::Key(Key::from("k"));
        let asked = watch(&uri("watch=true"), Some(Key::from("k")));
        assert_eq!(asked, Ok(WatchRequest { selection, from: None }));
        let cases = [
            (
                "watch=true&prefix=a",
                true,
                "query: \"prefix\" is not a parameter here; a watch here",
            ),
            ("watch=true&limit=1", false, "query: \"limit\""),
            ("watch=1", false, "watch: \"1\" is neither true nor false"),
            ("watch=false", false, "watch: is false; leave it out to read, or give true"),
            ("watch=true&watch=true", false, "watch: is given twice"),
        ];
        for (query, of_key, expected) in cases {
            let key = of_key.then(|| Key::from("k"));
            let error = watch(&uri(query), key).expect_err(query).to_string();
            assert!(error.starts_with(expected), "{query}: {error}");
        }
    }

    #[test]
    fn the_ring_takes_a_key_with_its_keyspace_and_nothing_else() {
        let ring = |query: &str| ring_key(&format!("/ring{query}").parse().expect("a URI"));
        assert_eq!(ring(""), Ok(None));
        assert_eq!(ring("?key=a%2Fb"), Ok(Some(("a/b".to_owned(), RequestOptions::default()))));
        let (key, options) = ring("?keyspace=orders&key=k").expect("right").expect("a key");
        assert_eq!((key.as_str(), options.keyspace.as_deref()), ("k", Some("orders")));
        for wrong in ["?k=1", "?key=1&key=2", "?keyspace=orders", "?key=k&keyspace=s&x=1"] {
            assert!(ring(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn readiness_is_of_the_node_unless_the_quorum_is_asked_for() {
        let asks = |query: &str| asks_quorum(&format!("/readyz{query}").parse().expect("a URI"));
        assert_eq!(
            [asks(""), asks("?quorum=false"), asks("?quorum=true")],
            [Ok(false), Ok(false), Ok(true)]
        );
        assert!(asks("?quorm=true").is_err() && asks("?quorum=2").is_err());
    }

    const KEEP_SLASHES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/');

    fn key(path: &str) -> Result<String> {
        place(path).map(|place| place.key)
    }

    #[test]
    fn a_key_is_all_that_follows_decoded_once() {
        let cases = [
            ("/kv/a", "a"),
            ("/kv/a/b%2Fc%20d", "a/b/c d"),
            ("/kv//x", "/x"),
            ("/kv//", "/"),
            ("/kv/x/", "x/"),
            ("/kv/..", ".."),
            ("/kv/../../status", "../../status"),
            ("/kv/%2e%2E", ".."),
            ("/kv/a+b", "a+b"),
            ("/kv/%2525", "%25"),
            ("/kv/%C3%B6", "ö"),
            ("/kv/ö", "ö"),
            ("/kv/%00", "\0"),
            ("/kv/a?b", "a?b"),
            ("/kv/kv/kv", "kv/kv"),
        ];
        for (path, expected) in cases {
            assert_eq!(key(path).as_deref(), Ok(expected), "{path}");
            let named = path.replacen("/kv/", "/v1/lists/", 1);
            let place = Place { keyspace: Some("lists".to_owned()), key: expected.to_owned() };
            assert_eq!(super::place(&named), Ok(place), "{named}");
        }
    }

    #[test]
    fn a_keyspace_is_one_segment() {
        assert_eq!(keyspace("/v1/lists").as_deref(), Ok("lists"));
        assert_eq!(keyspace("/v1/my%2Dlists").as_deref(), Ok("my-lists"));
        assert!(names_keyspace("/v1/lists/k") && !names_keyspace("/kv/v1/lists"));
        let place = place("/v1/%6cists/a/b").expect("a place");
        assert_eq!((place.keyspace.as_deref(), place.key.as_str()), (Some("lists"), "a/b"));
        for (path, expected) in [
            ("/v1/lists", "key: is empty; the path is /v1/{keyspace}/{key}"),
            ("/v1/lists/", "key: is empty; the path is /v1/{keyspace}/{key}"),
            ("/v1//k", "keyspace: is empty; the path is /v1/{keyspace}/{key}"),
            ("/v1/%zz/k", "keyspace: \"%zz\" is not an escape"),
        ] {
            let error = super::place(path).expect_err(path).to_string();
            assert!(error.starts_with(expected), "{path}: {error}");
        }
        assert!(keyspace("/v1/").is_err());
    }

    #[test]
    fn a_path_without_a_clear_key_is_refused() {
        let cases = [
            ("/kv", "is empty"),
            ("/kv/", "is empty"),
            ("/kv/100%", "\"%\""),
            ("/kv/%zz1", "\"%zz\""),
            ("/kv/a%2", "\"%2\""),
            ("/kv/%2ö", "\"%2ö\""),
            ("/kv/%25%", "\"%\""),
            ("/kv/%ff", "not UTF-8"),
            ("/kv/%C3", "not UTF-8"),
        ];
        for (path, expected) in cases {
            let error = key(path).expect_err(path).to_string();
            assert!(error.starts_with("key: ") && error.contains(expected), "{path}: {error}");
        }
    }

    proptest! {
        #[test]
        fn any_encoded_key_comes_back(text in ".+") {
            let whole = format!("/kv/{}", utf8_percent_encode(&text, NON_ALPHANUMERIC));
            prop_assert_eq!(key(&whole), Ok(text.clone()));
            let slashes = format!("/kv/{}", utf8_percent_encode(&text, KEEP_SLASHES));
            prop_assert_eq!(key(&slashes), Ok(text));
        }

        #[test]
        fn no_query_panics(
            name in "r|level|timeout|ttl|context|limit|cursor|max_staleness",
            value in "[0-9]{0,21}(ms|s|m|h|d)?|[!-~]{0,12}",
        ) {
            let Ok(uri) = format!("/kv/k?{name}={value}").parse::<Uri>() else { return Ok(()) };
            for kind in [READ, PUT, LIST] {
                let _read = asked(kind, &uri, &Limits::default());
            }
        }

        #[test]
        fn no_path_panics(path in "/kv/(%|[0-9a-f]|.){0,12}") {
            let _ = key(&path);
        }
    }
}
