//! Commands about one key.

use std::io::{IsTerminal, Read};
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use serde_json::json;

use crate::cli::connection::Cluster;
use crate::cli::failure::{Effect, Exit, Failure, Result};
use crate::cli::output::{self, Output, answer_json, print_receipt, receipt_text, value_json};
use crate::cli::positive_duration;
use crate::client::{ClientError, Condition, Consistency, Level, Replaced, Value as Found};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum DataCommand {
    /// Write a value; it is durable on the write quorum when this returns.
    Put(PutArgs),
    /// Read a value and print it as it is.
    Get(GetArgs),
    /// Say whether a key has a value.
    Exists {
        #[command(flatten)]
        at: KeyArgs,
        #[command(flatten)]
        read: ReadArgs,
    },
    /// Delete a key; one that has no value counts as deleted.
    #[command(visible_alias = "del")]
    Delete {
        #[command(flatten)]
        at: KeyArgs,
        #[command(flatten)]
        write: WriteArgs,
    },
    /// Add to a counter, in a keyspace that merges its keys as counter or in a strong one.
    #[command(visible_alias = "incr")]
    Increment(IncrementArgs),
    /// Put elements into a set and take others out, in a keyspace that merges its keys as set or in
    /// a strong one.
    UpdateSet(UpdateSetArgs),
    /// Add to the end of a value of a strong keyspace; an absent one counts as empty.
    Append(ValueArgs),
    /// Write a value of a strong keyspace and print the one that the key had.
    GetAndSet(ValueArgs),
    /// Change a key of a strong keyspace if it is as expected (compare and set).
    Cas(CasArgs),
}

pub(crate) async fn run(cluster: &Cluster, command: DataCommand, out: Output) -> Result<()> {
    match command {
        DataCommand::Put(args) => put(cluster, args, out).await,
        DataCommand::Get(args) => get(cluster, args, out).await,
        DataCommand::Exists { at, read } => exists(cluster, at, read, out).await,
        DataCommand::Delete { at, write } => delete(cluster, at, write, out).await,
        DataCommand::Increment(args) => increment(cluster, args, out).await,
        DataCommand::UpdateSet(args) => update_set(cluster, args, out).await,
        DataCommand::Append(args) => append(cluster, args, out).await,
        DataCommand::GetAndSet(args) => get_and_set(cluster, args, out).await,
        DataCommand::Cas(args) => cas(cluster, args, out).await,
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct PutArgs {
    #[command(flatten)]
    what: ValueArgs,
    #[command(flatten)]
    write: WriteArgs,
    /// How long the value lives, such as 30s or 2h, up to 3650d; without it the value stays.
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    ttl: Option<Duration>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct KeyArgs {
    /// The key, UTF-8.
    key: String,
    #[command(flatten)]
    keyspace: KeyspaceArg,
}

/// Where a key lies.
#[derive(Debug, clap::Args)]
pub(crate) struct KeyspaceArg {
    /// The key's keyspace; the default keyspace unless named.
    #[arg(id = "keyspace", short = 'k', long = "keyspace", value_name = "NAME")]
    #[arg(default_value = "", hide_default_value = true)]
    pub(crate) name: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct WriteArgs {
    /// Replicas that must have it durably: one, quorum or all.
    #[arg(long, conflicts_with = "w")]
    pub(crate) level: Option<Level>,
    /// Number of replicas that must have it durably (W).
    #[arg(short, long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) w: Option<u32>,
    /// Whether fallback replicas may count; without it the node's setting decides.
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    pub(crate) sloppy: Option<bool>,
    /// Version or context of an earlier receipt for this key: this write will be above it, and of
    /// several siblings replaces those that were seen.
    #[arg(long, value_name = "CONTEXT", default_value = "", hide_default_value = true)]
    pub(crate) context: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct GetArgs {
    #[command(flatten)]
    at: KeyArgs,
    #[command(flatten)]
    read: ReadArgs,
    /// Of a keyspace that keeps siblings: fail where the key has several.
    #[arg(long)]
    one: bool,
    /// Write the value to a file instead of stdout.
    #[arg(short, long = "out", value_name = "FILE")]
    out: Option<PathBuf>,
    /// Never add a newline; without it, one is added when stdout is a terminal.
    #[arg(long)]
    raw: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ReadArgs {
    /// Replicas that must answer: one, quorum or all.
    #[arg(long, conflicts_with = "r")]
    level: Option<Level>,
    /// Number of replicas that must answer (R).
    #[arg(short, long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    r: Option<u32>,
    /// Version or context of an earlier receipt for this key: the answer knows of that, or fails.
    #[arg(long, value_name = "CONTEXT", default_value = "", hide_default_value = true)]
    context: String,
    /// Of a strong keyspace: how fresh the answer must be; linearizable unless said.
    #[arg(long, value_enum, value_name = "PROMISE")]
    consistency: Option<Promise>,
    /// With --consistency stale: how old the answer may be, such as 500ms.
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    #[arg(requires = "consistency", required_if_eq("consistency", "stale"))]
    max_staleness: Option<Duration>,
}

impl ReadArgs {
    fn consistency(&self) -> Option<Consistency> {
        Some(match self.consistency? {
            Promise::Linearizable => Consistency::Linearizable,
            Promise::Lease => Consistency::Lease,
            Promise::Stale => {
                Consistency::Stale { max_staleness: self.max_staleness.unwrap_or_default() }
            }
        })
    }
}

/// Characters of a value that a failure shows.
const SHOWN_MAX: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Promise {
    /// It sees every write that was acknowledged before it began.
    Linearizable,
    /// As linearizable while clocks run at much the same rate; the leader relies on its lease,
    /// if the nodes are set to `--lease-reads`.
    Lease,
    /// It sees all that was committed --max-staleness ago; any replica may answer.
    Stale,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ValueArgs {
    #[command(flatten)]
    at: KeyArgs,
    /// The bytes to write; `-`, or nothing, reads them from stdin, as they are. A text that begins
    /// with `-` and is no number goes behind `--`.
    #[arg(allow_negative_numbers = true)]
    value: Option<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct CasArgs {
    /// The key, UTF-8.
    key: String,
    #[command(flatten)]
    condition: ConditionArgs,
    /// The new value; `-` reads it from stdin. One that begins with `-` and is no number goes
    /// behind `--`.
    #[arg(allow_negative_numbers = true, required_unless_present = "delete")]
    new: Option<String>,
    /// Delete the key instead.
    #[arg(long, conflicts_with = "new")]
    delete: bool,
    #[command(flatten)]
    keyspace: KeyspaceArg,
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct ConditionArgs {
    /// The key has no value.
    #[arg(long)]
    expect_absent: bool,
    /// The key has this value; one that begins with `-` is given as --expect-value=-VALUE.
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true)]
    expect_value: Option<String>,
    /// The key was last changed at this version (of a receipt).
    #[arg(long, value_name = "VERSION")]
    expect_version: Option<String>,
}

impl ConditionArgs {
    /// Without a value or a version the group's third, absence, was given.
    fn condition(self) -> Condition {
        let value = self.expect_value.map(|value| Condition::Value(Bytes::from(value)));
        let version = self.expect_version.map(Condition::Version);
        value.or(version).unwrap_or(Condition::Absent)
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct IncrementArgs {
    #[command(flatten)]
    at: KeyArgs,
    /// So much is added; below 0, taken away.
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    by: i64,
    #[command(flatten)]
    write: WriteArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct UpdateSetArgs {
    /// An element that is in the set afterwards; may be repeated. One that begins with `-` is given
    /// as --add=-ELEMENT.
    #[arg(short, long, value_name = "ELEMENT", required_unless_present = "remove")]
    #[arg(allow_negative_numbers = true)]
    add: Vec<String>,
    /// An element that is taken out, of a quorum keyspace as far as it had been seen; may be
    /// repeated.
    #[arg(short, long, value_name = "ELEMENT", allow_negative_numbers = true)]
    remove: Vec<String>,
    #[command(flatten)]
    at: KeyArgs,
    #[command(flatten)]
    write: WriteArgs,
}

async fn put(cluster: &Cluster, args: PutArgs, out: Output) -> Result<()> {
    let ValueArgs { at, value } = args.what;
    let WriteArgs { level, w, sloppy, context } = args.write;
    let value = value_or_stdin(value.as_deref())?;
    let put = cluster.client()?.keyspace(at.keyspace.name).put(&at.key, value);
    let receipt = put.level(level).w(w).sloppy(sloppy).context(context).ttl(args.ttl).await;
    print_receipt(out, "written", &at.key, &receipt.map_err(written)?)
}

async fn delete(cluster: &Cluster, at: KeyArgs, write: WriteArgs, out: Output) -> Result<()> {
    let WriteArgs { level, w, sloppy, context } = write;
    let delete = cluster.client()?.keyspace(at.keyspace.name).delete(&at.key);
    let receipt = delete.level(level).w(w).sloppy(sloppy).context(context).await;
    print_receipt(out, "deleted", &at.key, &receipt.map_err(written)?)
}

async fn get(cluster: &Cluster, args: GetArgs, out: Output) -> Result<()> {
    let get = cluster.client()?.keyspace(&args.at.keyspace.name).get(&args.at.key);
    let read = &args.read;
    let get = get.level(read.level).r(read.r).context(&read.context);
    let get = get.consistency(read.consistency()).one(args.one);
    match get.await.map_err(|error| Failure::of_client(error, Effect::Reads))? {
        Some(found) if found.siblings.len() > 1 => print_siblings(&args, out, &found),
        Some(found) => print_value(&args, out, &found),
        None => Err(without_value(&args.at.key)),
    }
}

fn without_value(key: &str) -> Failure {
    Failure::new(Exit::NotFound, format!("key {key:?} has no value"))
}

async fn exists(cluster: &Cluster, at: KeyArgs, read: ReadArgs, out: Output) -> Result<()> {
    let KeyArgs { key, keyspace } = at;
    let asking = cluster.client()?.keyspace(keyspace.name).exists(&key);
    let asking = asking.level(read.level).r(read.r).context(&read.context);
    let exists = asking.consistency(read.consistency()).await;
    match exists.map_err(|error| Failure::of_client(error, Effect::Reads))? {
        true => out.print(|| json!({ "key": key, "exists": true }), || format!("{key} exists")),
        false => Err(without_value(&key)),
    }
}

async fn append(cluster: &Cluster, args: ValueArgs, out: Output) -> Result<()> {
    let value = value_or_stdin(args.value.as_deref())?;
    let appending = cluster.client()?.keyspace(args.at.keyspace.name).append(&args.at.key, value);
    let appended = appending.await.map_err(written)?;
    let done = format!("appended, {} bytes now", appended.value_bytes);
    print_receipt(out, &done, &args.at.key, &appended.receipt)
}

async fn get_and_set(cluster: &Cluster, args: ValueArgs, out: Output) -> Result<()> {
    let value = value_or_stdin(args.value.as_deref())?;
    let setting =
        cluster.client()?.keyspace(args.at.keyspace.name).get_and_set(&args.at.key, value);
    let Replaced { existed, former, receipt } = setting.await.map_err(written)?;
    if out == Output::Json {
        let mut body = answer_json(&args.at.key, former.as_deref().map(value_json), &receipt);
        body["existed"] = existed.into();
        return output::json(&body);
    }
    if let Some(value) = former {
        return print_bytes(&value, false);
    }
    output::note(match existed {
        true => "note: it had a value that a repeated answer is too small for",
        false => "note: it had no value",
    });
    Ok(())
}

async fn cas(cluster: &Cluster, args: CasArgs, out: Output) -> Result<()> {
    let keyspace = cluster.client()?.keyspace(args.keyspace.name);
    let expecting = keyspace.compare_and_set(&args.key, args.condition.condition());
    let (change, done) = match (args.delete, &args.new) {
        (false, Some(new)) => (expecting.put(value_or_stdin(Some(new))?), "written"),
        _ => (expecting.delete(), "deleted"),
    };
    let receipt = change.await.map_err(|error| written(with_current(error)))?;
    print_receipt(out, done, &args.key, &receipt)
}

/// Adds what the key held to what the node said.
fn with_current(mut error: ClientError) -> ClientError {
    if let ClientError::ConditionFailed { current: Some(current), message, .. } = &mut error
        && let Some(value) = &current.value
    {
        message.push_str(&format!("; it holds {}", shown(value)));
    }
    error
}

/// A value in one short line.
fn shown(value: &[u8]) -> String {
    match std::str::from_utf8(value) {
        Ok(text) if text.chars().count() <= SHOWN_MAX => format!("{text:?}"),
        Ok(text) => format!("{:?} and more", text.chars().take(SHOWN_MAX).collect::<String>()),
        Err(_) => format!("{} bytes that are no text", value.len()),
    }
}

async fn increment(cluster: &Cluster, args: IncrementArgs, out: Output) -> Result<()> {
    let WriteArgs { level, w, sloppy, context } = args.write;
    let adding = cluster.client()?.keyspace(args.at.keyspace.name).increment(&args.at.key, args.by);
    let done = adding.level(level).w(w).sloppy(sloppy).context(context).await.map_err(written)?;
    let value = Some(("value", done.total.to_string()));
    out.print(
        || answer_json(&args.at.key, value, &done.receipt),
        || receipt_text(&format!("counted, {} now", done.total), &done.receipt),
    )
}

async fn update_set(cluster: &Cluster, args: UpdateSetArgs, out: Output) -> Result<()> {
    let WriteArgs { level, w, sloppy, context } = args.write;
    let update = cluster.client()?.keyspace(args.at.keyspace.name).update_set(&args.at.key);
    let update = update.insert(args.add).remove(args.remove);
    let done = update.level(level).w(w).sloppy(sloppy).context(context).await.map_err(written)?;
    let json = || {
        let mut body = answer_json(&args.at.key, None, &done.receipt);
        body["size"] = done.size.into();
        body
    };
    let told = format!("changed, {} elements now", done.size);
    out.print(json, || receipt_text(&told, &done.receipt))
}

fn written(error: ClientError) -> Failure {
    Failure::of_client(error, Effect::Writes)
}

fn print_value(
    args: &GetArgs,
    out: Output,
    Found { bytes: value, elements, receipt, .. }: &Found,
) -> Result<()> {
    if let Some(file) = &args.out {
        let written = std::fs::write(file, value);
        written.map_err(Failure::cannot(format_args!("write {}", file.display())))?;
        return print_receipt(out, "read", &args.at.key, receipt);
    }
    if out == Output::Json {
        let text = elements.is_empty().then(|| value_json(value));
        let mut body = answer_json(&args.at.key, text, receipt);
        if !elements.is_empty() {
            body["elements"] = json!(elements);
        }
        return output::json(&body);
    }
    print_bytes(value, args.raw)
}

/// A value as it is, with a newline on a terminal unless it is to be raw.
fn print_bytes(value: &[u8], raw: bool) -> Result<()> {
    output::write(value)?;
    if !raw && std::io::stdout().is_terminal() { output::write(b"\n") } else { Ok(()) }
}

/// Each sibling on a line of its own, and what to do with them beside it.
fn print_siblings(args: &GetArgs, out: Output, found: &Found) -> Result<()> {
    if args.out.is_some() {
        let count = found.siblings.len();
        let told =
            format!("key {:?} has {count} siblings, which do not go into one file", args.at.key);
        return Err(Failure::failed(told));
    }
    let context = found.receipt.context.as_deref().unwrap_or_default();
    if out == Output::Json {
        let value = |bytes: &Bytes| {
            let (name, text) = value_json(bytes);
            json!({ name: text })
        };
        let mut body = answer_json(&args.at.key, None, &found.receipt);
        body["values"] = found.siblings.iter().map(value).collect();
        return output::json(&body);
    }
    for sibling in &found.siblings {
        output::write(sibling)?;
        output::write(b"\n")?;
    }
    let count = found.siblings.len();
    let advice = format_args!("a put with --context {context} replaces them");
    output::note(format_args!("note: {count} siblings; {advice}"));
    Ok(())
}

/// The value of an argument, or of stdin for `-` and for none.
fn value_or_stdin(given: Option<&str>) -> Result<Bytes> {
    match given {
        Some(value) if value != "-" => Ok(Bytes::copy_from_slice(value.as_bytes())),
        _ => {
            let mut value = Vec::new();
            let read = std::io::stdin().lock().read_to_end(&mut value);
            read.map_err(Failure::cannot("read the value from stdin"))?;
            Ok(Bytes::from(value))
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::client::Current;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        args: CasArgs,
    }

    fn parse(line: &str) -> Result<CasArgs, clap::Error> {
        Ok(Line::try_parse_from(std::iter::once("cas").chain(line.split(' ')))?.args)
    }

    #[test]
    fn a_condition_is_one_of_three() {
        let condition = |line: &str| parse(line).expect("parses").condition.condition();
        assert_eq!(condition("k --expect-absent new"), Condition::Absent);
        let value = Condition::Value(Bytes::from_static(b"old"));
        assert_eq!(condition("k --expect-value old new"), value);
        let version = Condition::Version("01-02".to_owned());
        assert_eq!(condition("k --expect-version 01-02 --delete"), version);
    }

    #[test]
    fn what_is_missing_or_contradicts_itself_is_refused() {
        for line in [
            "k new",
            "k --expect-absent",
            "k --expect-absent --expect-value v new",
            "k --expect-value v --delete new",
        ] {
            assert!(parse(line).is_err(), "{line} was accepted");
        }
    }

    #[test]
    fn a_failed_condition_tells_what_the_key_holds() {
        let failed = |value: Option<&'static [u8]>| {
            let current = Current { value: value.map(Bytes::from_static), version: "1".into() };
            let current = Some(current);
            let message = "no".to_owned();
            with_current(ClientError::ConditionFailed { step: 0, current, message }).to_string()
        };
        assert_eq!(failed(Some(b"old")), "no; it holds \"old\"");
        assert_eq!(failed(None), "no");
        assert_eq!(failed(Some(&[0xff])), "no; it holds 1 bytes that are no text");
        let long = failed(Some(&[b'a'; SHOWN_MAX + 1]));
        assert!(long.ends_with("a\" and more"), "{long}");
    }
}
