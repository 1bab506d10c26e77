//! Single-key commands: `put`, `get`, `delete` and related operations.

use std::io::{IsTerminal, Read};
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use coterie_client::{
    ClientError, Condition, Consistency, GetAndSetResult, Keyspace, Level, Receipt, Ttl,
    Value as Found,
};
use coterie_core::types::Key;
use coterie_primitives::DEFAULT_KEYSPACE_NAME;
use coterie_proto::v1;
use serde_json::{Value, json};

use crate::cli::connection::ClusterEndpoints;
use crate::cli::duration_arg::positive_duration;
use crate::cli::failure::{ActionContext, CliExitCode, Failure, Result};
use crate::cli::field_args::{FieldArgs, split_argument};
use crate::cli::key_arg::KeyArg;
use crate::cli::output::{
    self, format_receipt, key_json_field, key_response_json, print_result, value_json_field,
};
use crate::cli::row_format::{add_exact_counters, field_results_json, fields_json};

/// Timeout for the status request that translates the node IDs in a [`Receipt`] (the metadata of a
/// response) to node names. If the timeout expires, the IDs are printed instead.
const NODE_NAMES_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Subcommand)]
pub(crate) enum DataCommand {
    /// Write a value. Returns once the write is durable on a write quorum. In a strong keyspace,
    /// an --expect flag makes the write a compare-and-set.
    Put(PutArgs),
    /// Print the value of a key, or check whether it exists.
    Get(GetArgs),
    /// Delete a key. Succeeds even if the key does not exist. In a strong keyspace, an --expect
    /// flag makes the delete conditional.
    Delete(DeleteArgs),
    /// Change or remove the TTL of a key. Fails if the key does not exist.
    Expire(ExpireArgs),
    /// Change named fields, or the elements of a set, in a record or strong keyspace. The flags can
    /// be repeated, and are applied atomically and in order. In a strong keyspace, an --expect flag
    /// makes the update conditional.
    Update(UpdateArgs),
    /// Increment a counter. Requires a record or strong keyspace.
    Increment(IncrementArgs),
    /// Append an entry to a stream and print its ID. Requires a strong keyspace.
    AppendEntry(AppendEntryArgs),
}

pub(crate) async fn run(cluster: &ClusterEndpoints, command: DataCommand) -> Result<()> {
    match command {
        DataCommand::Put(args) => put(cluster, args).await,
        DataCommand::Get(args) if args.exists => check_exists(cluster, args).await,
        DataCommand::Get(args) => get(cluster, args).await,
        DataCommand::Delete(args) => delete(cluster, args).await,
        DataCommand::Expire(args) => expire(cluster, args).await,
        DataCommand::Update(args) => update(cluster, args).await,
        DataCommand::Increment(args) => increment(cluster, args).await,
        DataCommand::AppendEntry(args) => append_entry(cluster, args).await,
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct PutArgs {
    #[command(flatten)]
    entry: KeyValueArgs,
    #[command(flatten)]
    write: WriteArgs,
    #[command(flatten)]
    expiry: TtlArg,
    /// Append to the current value, creating the key if needed. Requires a strong keyspace.
    #[arg(long, conflicts_with_all = ["quorum", "print_previous"])]
    append: bool,
    /// Print the value that the write replaces (get-and-set). Requires a strong keyspace.
    #[arg(long, conflicts_with_all = ["quorum"])]
    print_previous: bool,
    #[command(flatten)]
    condition: ConditionArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    target: KeyArgs,
    #[command(flatten)]
    write: WriteArgs,
    #[command(flatten)]
    condition: ConditionArgs,
}

#[derive(Debug, clap::Args)]
struct TtlArg {
    /// Expire the key after this time, such as 30s or 2h (at most 3650d), or never with `none`
    /// [default: the keyspace's default TTL if the write creates or replaces the key, and otherwise
    /// no change].
    #[arg(long, value_name = "DURATION|none", value_parser = parse_ttl)]
    ttl: Option<Ttl>,
}

pub(super) fn parse_ttl(text: &str) -> anyhow::Result<Ttl> {
    if text == "none" { Ok(Ttl::Never) } else { positive_duration(text).map(Ttl::After) }
}

#[derive(Debug, clap::Args)]
pub(crate) struct ExpireArgs {
    #[command(flatten)]
    target: KeyArgs,
    /// The new TTL, such as 30s or 2h (at most 3650d), or `none` to remove the expiry.
    #[arg(value_name = "DURATION|none", value_parser = parse_ttl)]
    ttl: Ttl,
    /// Wait until the change is durable on these replicas: one, quorum, all, local_one,
    /// local_quorum or each_quorum [default: the keyspace's setting].
    #[arg(long, conflicts_with = "w")]
    level: Option<Level>,
    /// Wait until the change is durable on this number of replicas (W).
    #[arg(short, long = "write-quorum", value_parser = clap::value_parser!(u32).range(1..))]
    w: Option<u32>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct UpdateArgs {
    #[command(flatten)]
    changes: FieldArgs,
    #[command(flatten)]
    target: KeyArgs,
    #[command(flatten)]
    write: WriteArgs,
    #[command(flatten)]
    expiry: TtlArg,
    #[command(flatten)]
    condition: ConditionArgs,
    /// Apply the other --expect flag to this field, instead of the key.
    #[arg(long, value_name = "FIELD", requires = "condition", conflicts_with = "expect_version")]
    expect_field: Option<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct KeyArgs {
    #[command(flatten)]
    key: KeyArg,
    #[command(flatten)]
    keyspace: KeyspaceArg,
}

impl KeyArgs {
    /// Decodes the key, and returns it with a client for its keyspace.
    fn resolve(&self, cluster: &ClusterEndpoints) -> Result<(Keyspace, Key)> {
        let key = self.key.decode()?;
        Ok((cluster.client()?.keyspace(&self.keyspace.name), key))
    }
}

/// The `--keyspace` option shared by the data commands.
#[derive(Debug, clap::Args)]
pub(crate) struct KeyspaceArg {
    /// Use this keyspace instead of the default keyspace.
    #[arg(id = "keyspace", short = 'k', long = "keyspace", value_name = "NAME")]
    #[arg(default_value = "", hide_default_value = true)]
    pub(crate) name: String,
}

#[derive(Debug, clap::Args)]
#[group(id = "quorum")]
pub(crate) struct WriteArgs {
    /// Wait until the write is durable on these replicas: one, quorum, all, local_one,
    /// local_quorum or each_quorum [default: the keyspace's setting].
    #[arg(long, conflicts_with = "w")]
    pub(crate) level: Option<Level>,
    /// Wait until the write is durable on this number of replicas (W).
    #[arg(short, long = "write-quorum", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) w: Option<u32>,
    /// Use a sloppy quorum: count nodes that store the write on behalf of an unreachable replica
    /// toward the write quorum [default: the node's setting].
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    pub(crate) sloppy: Option<bool>,
    /// Order this write after an earlier operation. Pass the version or causal context that the
    /// earlier read or write returned. The write replaces the siblings that the context covers.
    #[arg(long, value_name = "CONTEXT", default_value = "", hide_default_value = true)]
    pub(crate) context: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct GetArgs {
    #[command(flatten)]
    target: KeyArgs,
    #[command(flatten)]
    read: ReadArgs,
    /// Only check whether the key exists, without transferring its value.
    #[arg(long, conflicts_with_all = ["fields", "all_fields", "one", "out", "raw"])]
    exists: bool,
    /// Print only this field of a record or a hash. Can be repeated.
    #[arg(long = "field", value_name = "FIELD")]
    fields: Vec<String>,
    /// Print all fields of a record or a hash.
    #[arg(long, conflicts_with = "fields")]
    all_fields: bool,
    /// Fail if the key has more than one sibling.
    #[arg(long)]
    one: bool,
    /// Write the value to a file instead of stdout.
    #[arg(long = "out", value_name = "FILE")]
    out: Option<PathBuf>,
    /// Do not add a trailing newline when stdout is a terminal.
    #[arg(long)]
    raw: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ReadArgs {
    /// Wait for responses from these replicas: one, quorum, all, local_one, local_quorum or
    /// each_quorum [default: the keyspace's setting].
    #[arg(long, conflicts_with = "r")]
    level: Option<Level>,
    /// Wait for responses from this number of replicas (R).
    #[arg(short, long = "read-quorum", value_parser = clap::value_parser!(u32).range(1..))]
    r: Option<u32>,
    /// Return a value at least as new as this version or causal context, which an earlier read or
    /// write returned. Fail if that is not possible.
    #[arg(long, value_name = "CONTEXT", default_value = "", hide_default_value = true)]
    context: String,
    /// Read consistency, for strong keyspaces only [default: linearizable].
    #[arg(long, value_enum, value_name = "CONSISTENCY")]
    consistency: Option<ConsistencyArg>,
    /// With --consistency stale, accept data up to this old, such as 500ms.
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    #[arg(requires = "consistency", required_if_eq("consistency", "stale"))]
    max_staleness: Option<Duration>,
}

impl ReadArgs {
    fn consistency(&self) -> Option<Consistency> {
        Some(match self.consistency? {
            ConsistencyArg::Linearizable => Consistency::Linearizable,
            ConsistencyArg::Lease => Consistency::Lease,
            ConsistencyArg::Stale => {
                Consistency::Stale { max_staleness: self.max_staleness.unwrap_or_default() }
            }
        })
    }
}

/// Maximum number of characters of a value to include in an error message.
const MAX_PREVIEW_CHARS: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum ConsistencyArg {
    /// See every write that was acknowledged before the read started.
    Linearizable,
    /// Read from the leader under its lease, if the nodes run with `--lease-reads`. Linearizable as
    /// long as clock drift is bounded.
    Lease,
    /// Read from any replica that is no more than --max-staleness behind.
    Stale,
}

#[derive(Debug, clap::Args)]
pub(crate) struct KeyValueArgs {
    #[command(flatten)]
    target: KeyArgs,
    /// The value. If omitted or `-`, it is read from stdin. Put `--` before a value that starts
    /// with `-` and is not a number.
    #[arg(allow_negative_numbers = true)]
    value: Option<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct AppendEntryArgs {
    #[command(flatten)]
    target: KeyArgs,
    /// The fields of the entry.
    #[arg(value_name = "FIELD=VALUE", required = true, value_parser = split_argument)]
    fields: Vec<(String, String)>,
    /// Remove the oldest entries, so that at most this many remain.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    max_length: Option<u64>,
    #[command(flatten)]
    expiry: TtlArg,
}

#[derive(Debug, clap::Args)]
#[group(id = "condition", multiple = false, conflicts_with = "quorum")]
struct ConditionArgs {
    /// Require that the key does not exist.
    #[arg(long)]
    expect_absent: bool,
    /// Require that the key exists.
    #[arg(long)]
    expect_present: bool,
    /// Require that the key has this value. Write --expect-value=-VALUE if it starts with `-`.
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true)]
    expect_value: Option<String>,
    /// Require that the key has this version, as returned by an earlier read or write.
    #[arg(long, value_name = "VERSION")]
    expect_version: Option<String>,
    /// Require that the value is an integer below this number. A missing key counts as 0.
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    expect_less_than: Option<i64>,
    /// Require that the value is an integer of at most this number. A missing key counts as 0.
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    expect_at_most: Option<i64>,
    /// Require that the value is an integer above this number. A missing key counts as 0.
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    expect_greater_than: Option<i64>,
    /// Require that the value is an integer of at least this number. A missing key counts as 0.
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    expect_at_least: Option<i64>,
}

impl ConditionArgs {
    /// Converts the `--expect-*` flags to a compare-and-set condition. Clap allows at most one.
    fn into_condition(self) -> Option<Condition> {
        let conditions = [
            self.expect_absent.then_some(Condition::Absent),
            self.expect_present.then_some(Condition::Present),
            self.expect_value.map(|value| Condition::Value(Bytes::from(value))),
            self.expect_version.map(Condition::Version),
            self.expect_less_than.map(Condition::LessThan),
            self.expect_at_most.map(Condition::AtMost),
            self.expect_greater_than.map(Condition::GreaterThan),
            self.expect_at_least.map(Condition::AtLeast),
        ];
        conditions.into_iter().flatten().next()
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct IncrementArgs {
    #[command(flatten)]
    target: KeyArgs,
    /// The amount to add. Can be negative.
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    by: i64,
    /// Change nothing and fail if the result would be lower. Requires a strong keyspace.
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    min: Option<i64>,
    /// Change nothing and fail if the result would be higher. Requires a strong keyspace.
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    max: Option<i64>,
    #[command(flatten)]
    write: WriteArgs,
    #[command(flatten)]
    expiry: TtlArg,
}

async fn put(cluster: &ClusterEndpoints, args: PutArgs) -> Result<()> {
    let (keyspace, key) = args.entry.target.resolve(cluster)?;
    let value = read_value_from_arg_or_stdin(args.entry.value.as_deref())?;
    let condition = args.condition.into_condition();
    let ttl = args.expiry.ttl.unwrap_or_default();
    if args.append {
        let request = keyspace.append(&key, value).only_if(condition).ttl(ttl);
        let appended = request.await.map_err(conditional_write_failure)?;
        let size = output::format_count(appended.size_bytes, "byte");
        let summary = format!("appended, new size {size}");
        return print_receipt(cluster, &summary, &key, None, appended.receipt).await;
    }
    if args.print_previous {
        let request = keyspace.get_and_set(&key, value).only_if(condition).ttl(ttl);
        return print_previous_value(&key, request.await.map_err(conditional_write_failure)?);
    }
    let WriteArgs { level, w, sloppy, context } = args.write;
    let put = keyspace.put(&key, value).only_if(condition).ttl(ttl);
    let result = put.level(level).write_quorum(w).sloppy(sloppy).context(context).await;
    print_receipt(cluster, "written", &key, None, result.map_err(conditional_write_failure)?).await
}

async fn delete(cluster: &ClusterEndpoints, args: DeleteArgs) -> Result<()> {
    let WriteArgs { level, w, sloppy, context } = args.write;
    let (keyspace, key) = args.target.resolve(cluster)?;
    let delete = keyspace.delete(&key).only_if(args.condition.into_condition());
    let result = delete.level(level).write_quorum(w).sloppy(sloppy).context(context).await;
    print_receipt(cluster, "deleted", &key, None, result.map_err(conditional_write_failure)?).await
}

async fn expire(cluster: &ClusterEndpoints, args: ExpireArgs) -> Result<()> {
    let (keyspace, key) = args.target.resolve(cluster)?;
    let request = keyspace.expire(&key, args.ttl);
    let result =
        request.level(args.level).write_quorum(args.w).await.map_err(Failure::from_write)?;
    if !result.existed {
        return Err(key_not_found_failure(&args.target.keyspace, &key));
    }
    let summary = if args.ttl == Ttl::Never { "TTL removed" } else { "TTL changed" };
    print_receipt(cluster, summary, &key, None, result.receipt).await
}

async fn update(cluster: &ClusterEndpoints, args: UpdateArgs) -> Result<()> {
    let WriteArgs { level, w, sloppy, context } = args.write;
    let (keyspace, key) = args.target.resolve(cluster)?;
    let ttl = args.expiry.ttl.unwrap_or_default();
    let condition = args.condition.into_condition().map(|condition| match args.expect_field {
        Some(name) => condition.on_field(name),
        None => condition,
    });
    if let Some(change) = args.changes.to_set_change() {
        let request = keyspace.update_set(&key).insert(change.add).remove(change.remove).ttl(ttl);
        let request = request.level(level).write_quorum(w).sloppy(sloppy).context(context);
        let result = request.only_if(condition).await.map_err(conditional_write_failure)?;
        let summary = format!("updated, new size {}", result.size);
        let size = Some(("size", json!(result.size)));
        return print_receipt(cluster, &summary, &key, size, result.receipt).await;
    }
    let only_removes_fields = args.changes.only_removes_fields();
    let tests_whole_value = matches!(
        condition,
        Some(
            Condition::Value(_)
                | Condition::LessThan(_)
                | Condition::AtMost(_)
                | Condition::GreaterThan(_)
                | Condition::AtLeast(_)
        )
    );
    let request = args.changes.add_to(keyspace.update(&key)).ttl(ttl);
    let request = request.level(level).write_quorum(w).sloppy(sloppy).context(context);
    let result = request.only_if(condition).await.map_err(|error| {
        let mut failure = conditional_write_failure(error);
        // The key or its keyspace has no named fields, so the user may have meant an element.
        if only_removes_fields && matches!(failure.code.as_str(), "wrong_value" | "not_available") {
            failure.message.push_str("; to remove an element of a set, use --remove-element");
        }
        if tests_whole_value && matches!(failure.code.as_str(), "wrong_value" | "condition_failed")
        {
            failure.message.push_str("; to test a field, name it with --expect-field");
        }
        failure
    })?;
    let results = Some(("field_results", field_results_json(&result.results)));
    print_receipt(cluster, "updated", &key, results, result.receipt).await
}

async fn get(cluster: &ClusterEndpoints, args: GetArgs) -> Result<()> {
    let (keyspace, key) = args.target.resolve(cluster)?;
    let read = &args.read;
    let get = keyspace.get(&key).level(read.level).read_quorum(read.r).context(&read.context);
    let get = get.consistency(read.consistency()).fail_on_siblings(args.one).fields(&args.fields);
    match get.all_fields(args.all_fields).await.map_err(Failure::from_read)? {
        Some(found) if found.siblings.len() > 1 => print_siblings(&args, &key, &found),
        Some(Found { collection: Some(collection), receipt, .. }) => {
            // Any text on stdout could be mistaken for the value, so only JSON describes the key.
            if output::is_json() && args.out.is_none() {
                let mut body = key_response_json(&key, None, &receipt);
                body["collection"] = json!(collection);
                return output::print_json(&body);
            }
            let message = format!(
                "key {} holds a {collection}; print them with `coterie elements`, or a hash with --all-fields",
                key.quoted()
            );
            Err(Failure::from_message(message))
        }
        Some(found) => print_value(cluster, &args, &key, &found).await,
        None => Err(key_not_found_failure(&args.target.keyspace, &key)),
    }
}

pub(super) fn key_not_found_failure(keyspace: &KeyspaceArg, key: &Key) -> Failure {
    let name =
        if keyspace.name.is_empty() { DEFAULT_KEYSPACE_NAME } else { keyspace.name.as_str() };
    let message = format!("key {} not found in keyspace {name:?}", key.quoted());
    Failure::new(CliExitCode::NotFound, message)
}

async fn check_exists(cluster: &ClusterEndpoints, args: GetArgs) -> Result<()> {
    let (keyspace, key) = args.target.resolve(cluster)?;
    let read = &args.read;
    let request =
        keyspace.exists(&key).level(read.level).read_quorum(read.r).context(&read.context);
    if !request.consistency(read.consistency()).await.map_err(Failure::from_read)? {
        return Err(key_not_found_failure(&args.target.keyspace, &key));
    }
    let (name, text) = key_json_field(key.as_bytes());
    print_result(json!({ name: text, "exists": true }), output::inline(&format!("{key} exists")))
}

async fn append_entry(cluster: &ClusterEndpoints, args: AppendEntryArgs) -> Result<()> {
    let (keyspace, key) = args.target.resolve(cluster)?;
    let mut request = keyspace.append_entry(&key);
    for (name, value) in args.fields {
        request = request.field(name, value);
    }
    let request = request.ttl(args.expiry.ttl.unwrap_or_default());
    let id = request.max_length(args.max_length).await.map_err(Failure::from_write)?;
    print_result(json!({ "id": id }), &id)
}

/// Prints the value that a get-and-set replaced.
fn print_previous_value(key: &Key, result: GetAndSetResult) -> Result<()> {
    let GetAndSetResult { existed, previous, receipt, .. } = result;
    if output::is_json() {
        let mut body = key_response_json(key, previous.as_deref().map(value_json_field), &receipt);
        body["existed"] = existed.into();
        return output::print_json(&body);
    }
    if let Some(value) = previous {
        return print_bytes(&value, false);
    }
    output::print_diagnostic(match existed {
        true => {
            "note: the write succeeded, but the previous value is not available: the request was \
             retried, and the value was too large to keep for the retry"
        }
        false => "note: the key had no previous value",
    });
    Ok(())
}

/// Converts the error of a write that has a condition or bounds.
pub(crate) fn conditional_write_failure(error: ClientError) -> Failure {
    Failure::from_write(add_current_value_to_error(error))
}

/// If `error` reports a failed condition, appends the key's current value to its
/// message.
fn add_current_value_to_error(mut error: ClientError) -> ClientError {
    if let ClientError::ConditionFailed { current: Some(current), message, .. } = &mut error
        && let Some(value) = &current.value
    {
        message.push_str(&format!("; current value: {}", value_preview(value)));
    }
    error
}

/// Formats a value as one short line for an error message.
fn value_preview(value: &[u8]) -> String {
    match std::str::from_utf8(value) {
        Ok(text) if text.chars().count() <= MAX_PREVIEW_CHARS => format!("{text:?}"),
        Ok(text) => {
            format!("{:?} (truncated)", text.chars().take(MAX_PREVIEW_CHARS).collect::<String>())
        }
        Err(_) => format!("{} of binary data", output::format_count(value.len(), "byte")),
    }
}

async fn increment(cluster: &ClusterEndpoints, args: IncrementArgs) -> Result<()> {
    let WriteArgs { level, w, sloppy, context } = args.write;
    let (keyspace, key) = args.target.resolve(cluster)?;
    let request = keyspace.increment(&key, args.by);
    let request = request.level(level).write_quorum(w).sloppy(sloppy).context(context);
    let request = request.ttl(args.expiry.ttl.unwrap_or_default());
    let result = request.min(args.min).max(args.max).await.map_err(conditional_write_failure)?;
    let summary = format!("incremented, new value {}", result.total);
    let value = Some(("value", json!(result.total.to_string())));
    print_receipt(cluster, &summary, &key, value, result.receipt).await
}

/// Prints the receipt of a request for `key`. `summary` starts the text, and `field` is added to
/// the JSON.
async fn print_receipt(
    cluster: &ClusterEndpoints,
    summary: &str,
    key: &Key,
    field: Option<(&str, Value)>,
    receipt: Receipt,
) -> Result<()> {
    let receipt = replace_node_ids_with_names(cluster, receipt).await;
    let mut body = key_response_json(key, None, &receipt);
    if let Some((name, value)) = field {
        body[name] = value;
    }
    print_result(body, format_receipt(summary, &receipt))
}

/// Replaces the node IDs in `receipt` (the metadata of a response) with node names, for text
/// output. JSON output keeps the IDs.
///
/// Looking up the names requires a status request. If that request fails, the IDs are kept, because
/// the user's operation has already succeeded.
pub(crate) async fn replace_node_ids_with_names(
    cluster: &ClusterEndpoints,
    mut receipt: Receipt,
) -> Receipt {
    let Receipt { leader, hinted, fallbacks, repaired, .. } = &mut receipt;
    let nodes: Vec<&mut String> =
        leader.iter_mut().chain(hinted).chain(fallbacks).chain(repaired).collect();
    if output::is_json() || nodes.is_empty() {
        return receipt;
    }
    let status = tokio::time::timeout(NODE_NAMES_TIMEOUT, cluster.call(v1::StatusRequest {})).await;
    let Ok(Ok(status)) = status else { return receipt };
    for node in nodes {
        if let Some(member) = status.members.iter().find(|member| member.node_id == *node) {
            node.clone_from(&member.name);
        }
    }
    receipt
}

/// Writes the result of a read to the output file, or prints it as JSON or as raw bytes. The raw
/// form of a record is a JSON object.
async fn print_value(
    cluster: &ClusterEndpoints,
    args: &GetArgs,
    key: &Key,
    Found { bytes, elements, fields, receipt, .. }: &Found,
) -> Result<()> {
    // A record may have none of the selected fields.
    let record = (!fields.is_empty() || !args.fields.is_empty()).then(|| fields_json(fields));
    let record_text = record.as_ref().map(ToString::to_string);
    let value = record_text.as_ref().map_or(&bytes[..], String::as_bytes);
    if let Some(file) = &args.out {
        std::fs::write(file, value).or_cannot(format!("write {}", file.display()))?;
        return print_receipt(cluster, "read", key, None, receipt.clone()).await;
    }
    if output::is_json() {
        let text = (elements.is_empty() && record.is_none()).then(|| value_json_field(value));
        let mut body = key_response_json(key, text, receipt);
        if let Some(record) = record {
            body["fields"] = record;
            add_exact_counters(&mut body, fields);
        }
        if !elements.is_empty() {
            body["elements"] = json!(elements);
        }
        return output::print_json(&body);
    }
    print_bytes(value, args.raw)
}

/// Writes a value to stdout unchanged. Adds a newline on a terminal, unless `raw` is set.
fn print_bytes(value: &[u8], raw: bool) -> Result<()> {
    output::write_stdout(value)?;
    if !raw && std::io::stdout().is_terminal() { output::write_stdout(b"\n") } else { Ok(()) }
}

/// Prints each sibling (one of a key's concurrently written values) on its own line, and explains
/// on stderr how to resolve the conflict.
fn print_siblings(args: &GetArgs, key: &Key, found: &Found) -> Result<()> {
    if args.out.is_some() {
        let count = found.siblings.len();
        let message = format!(
            "key {} has {count} siblings, but --out can write only one value; omit --out to \
             see all of them",
            key.quoted()
        );
        return Err(Failure::from_message(message));
    }
    let context = found.receipt.context.as_deref().unwrap_or_default();
    if output::is_json() {
        let value = |bytes: &Bytes| {
            let (name, text) = value_json_field(bytes);
            json!({ name: text })
        };
        let mut body = key_response_json(key, None, &found.receipt);
        body["values"] = found.siblings.iter().map(value).collect();
        return output::print_json(&body);
    }
    for sibling in &found.siblings {
        output::write_stdout(sibling)?;
        output::write_stdout(b"\n")?;
    }
    let count = found.siblings.len();
    let hint = format_args!("to resolve them, put a value with --context {context}");
    output::print_diagnostic(format_args!("note: {count} siblings; {hint}"));
    Ok(())
}

/// Returns the argument's bytes, or reads stdin if the argument is absent or `-`.
fn read_value_from_arg_or_stdin(arg: Option<&str>) -> Result<Bytes> {
    match arg {
        Some(value) if value != "-" => Ok(Bytes::copy_from_slice(value.as_bytes())),
        _ => {
            let mut value = Vec::new();
            std::io::stdin().read_to_end(&mut value).or_cannot("read the value from stdin")?;
            Ok(Bytes::from(value))
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use coterie_client::CurrentValue;

    use super::*;

    #[derive(Debug, Parser)]
    struct PutArgsParser {
        #[command(flatten)]
        args: PutArgs,
    }

    fn parse_put_args(line: &str) -> Result<PutArgs, clap::Error> {
        Ok(PutArgsParser::try_parse_from(std::iter::once("put").chain(line.split(' ')))?.args)
    }

    #[test]
    fn each_condition_flag_is_parsed() {
        let condition =
            |line: &str| parse_put_args(line).expect("parses").condition.into_condition();
        assert_eq!(condition("k new --ttl 1h -w 2 --sloppy"), None);
        assert_eq!(condition("k --expect-absent new"), Some(Condition::Absent));
        let value = Condition::Value(Bytes::from_static(b"old"));
        assert_eq!(condition("k --expect-value old new"), Some(value));
        let version = Condition::Version("01-02".to_owned());
        assert_eq!(condition("k --expect-version 01-02 new"), Some(version));
    }

    #[test]
    fn failed_condition_shows_current_value() {
        let failed = |value: Option<&'static [u8]>| {
            let mut current = CurrentValue::default();
            current.value = value.map(Bytes::from_static);
            let current = Some(current);
            let message = "no".to_owned();
            add_current_value_to_error(ClientError::ConditionFailed {
                operation_index: 0,
                current,
                message,
            })
            .to_string()
        };
        assert_eq!(failed(Some(b"old")), "no; current value: \"old\"");
        assert_eq!(failed(None), "no");
        assert_eq!(failed(Some(&[0xff])), "no; current value: 1 byte of binary data");
        let long = failed(Some(&[b'a'; MAX_PREVIEW_CHARS + 1]));
        assert!(long.ends_with("a\" (truncated)"), "{long}");
    }
}
