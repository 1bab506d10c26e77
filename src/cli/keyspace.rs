//! `coterie keyspace`: list, describe, create and alter.

use std::collections::BTreeMap;
use std::time::Duration;

use coterie_client::Level;
use coterie_client::low_level::level_to_proto;
use coterie_core::cluster::system::regions::RegionReplicas;
use coterie_node::config::units::{
    format_duration, format_size, human_size, parse_duration, parse_size,
};
use coterie_proto::v1;
use serde_json::json;

use crate::cli::confirmation::confirm_at_terminal;
use crate::cli::connection::ClusterEndpoints;
use crate::cli::failure::{CliExitCode, Failure, Result};
use crate::cli::membership::print_transfer_notes;
use crate::cli::output::{self, columns, print_result};
use crate::cli::replication_args::ReplicationArgs;
use crate::cli::{groups, trash};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum KeyspaceCommand {
    /// Create a keyspace.
    Create {
        /// The keyspace name. Must start with a letter and contain only a-z, 0-9, `_` and `-`.
        name: String,
        /// The replication mode. Cannot be changed later.
        #[arg(long, value_enum, default_value_t)]
        mode: ModeArg,
        /// How a quorum keyspace resolves concurrent writes. Cannot be changed later.
        #[arg(long, value_enum, default_value_t)]
        merge: MergeArg,
        /// Divide a strong keyspace into this many Raft groups, a power of two up to 1024. With 1,
        /// all writes have one order [default: 16, or more on a large cluster].
        #[arg(long, value_name = "COUNT")]
        shards: Option<u32>,
        #[command(flatten)]
        settings: KeyspaceSettingArgs,
        /// Succeed if the keyspace already exists with these settings. A keyspace that has been
        /// altered keeps its settings, and the differences are printed.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// List all keyspaces, or show one in detail.
    List {
        /// Show the settings and the consistency guarantee of this keyspace.
        name: Option<String>,
        /// List the keyspaces in the trash, with their sizes and when they are purged.
        #[arg(long, conflicts_with = "name")]
        trash: bool,
    },
    /// Change a keyspace's replicas, default quorums, leader region, default TTL, rate limits,
    /// storage quota, change feed or shards, or make it read-only.
    Alter(AlterArgs),
    /// Move a keyspace to the trash for 24 hours, or delete it permanently.
    Drop(trash::DropArgs),
    /// Bring a dropped or replaced keyspace back from the trash.
    Undrop(trash::UndropArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct AlterArgs {
    /// The keyspace name.
    name: String,
    #[command(flatten)]
    settings: KeyspaceSettingArgs,
    /// Reject all writes. --read-only=false accepts them again.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    read_only: Option<bool>,
    /// Copy a strong keyspace into this many shards. Reads continue and writes fail meanwhile.
    /// Locks, leases and watches end.
    #[arg(long, value_name = "COUNT", conflicts_with_all = ["read_only", "force"])]
    shards: Option<u32>,
    /// Skip the confirmation prompt of --shards.
    #[arg(long)]
    yes: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ModeArg {
    /// Leaderless replication for high availability, with tunable N, R and W.
    #[default]
    Quorum,
    /// Linearizable reads and writes, with one Raft group per shard.
    Strong,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum MergeArg {
    /// Last write wins.
    #[default]
    Lww,
    /// Keep concurrent writes as siblings until a later write resolves them.
    Siblings,
    /// Each key has fields, which are values, counters or sets. Concurrent updates are merged.
    Record,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum QuotaPolicyArg {
    /// Reject writes that add data.
    Reject,
    /// Delete keys that have not been used recently. Strong keyspaces only.
    Evict,
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct KeyspaceSettingArgs {
    #[command(flatten)]
    replication: ReplicationArgs,
    /// Store this many replicas in each region, such as eu=3,us=3, and none in other regions
    /// [default: N replicas, spread over all regions].
    #[arg(long, value_name = "REGION=COUNT,...", conflicts_with = "n")]
    #[arg(value_parser = parse_region_replicas)]
    replicas: Option<RegionReplicas>,
    /// Accept more replicas than there are nodes. Keys lack the extra copies until nodes are added.
    /// Also change the replicas although one of the keyspace's regions is unreachable, let -n
    /// remove the replicas per region, lower R before all replicas have the earlier writes, and
    /// change --read-only although members are unreachable.
    #[arg(long)]
    force: bool,
    /// Keep the leaders of a strong keyspace in this region while it is available. An empty name
    /// removes the preference.
    #[arg(long, value_name = "REGION")]
    leader_region: Option<String>,
    /// Default level of reads, instead of R: one, quorum, all, local_one, local_quorum or
    /// each_quorum.
    #[arg(long, value_name = "LEVEL", conflicts_with = "r")]
    read_level: Option<Level>,
    /// Default level of writes, instead of W. Takes the same values as --read-level.
    #[arg(long, value_name = "LEVEL", conflicts_with = "w")]
    write_level: Option<Level>,
    /// Expire keys after this long, such as 30m, if they are created or replaced without a TTL.
    /// `none` removes the default. Existing keys are not affected.
    #[arg(long = "default-ttl", value_name = "DURATION|none", value_parser = parse_default_ttl_ms)]
    default_ttl_ms: Option<u64>,
    /// Limit reads and writes per second on each node. 0 means unlimited.
    #[arg(long = "limit-operations", value_name = "COUNT")]
    operations: Option<u64>,
    /// Limit key and value bytes per second on each node, such as 10MiB. 0 means unlimited.
    #[arg(long = "limit-bytes", value_name = "SIZE", value_parser = parse_size)]
    bytes: Option<u64>,
    /// Limit the size of one copy of the keyspace's data, such as 10GiB. 0 means unlimited.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    quota: Option<u64>,
    /// Choose what happens at the quota. A new keyspace rejects writes by default.
    #[arg(long, value_name = "POLICY", value_enum)]
    quota_policy: Option<QuotaPolicyArg>,
    /// Keep the changes on disk for this long, such as 24h, so that watches can resume after
    /// restarts. A quorum keyspace needs this to be watched. 0s disables the change feed.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    feed_retention: Option<Duration>,
    /// Limit the size of the change feed, such as 1GiB. Either flag enables the feed, with a
    /// default of 24h or 1GiB for the other.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    feed_max_size: Option<u64>,
}

/// Parses the value of `--replicas`, which must list a region.
fn parse_region_replicas(text: &str) -> anyhow::Result<RegionReplicas> {
    let replicas: RegionReplicas = text.parse()?;
    anyhow::ensure!(!replicas.is_empty(), "list at least one region, as in eu=3,us=3, or use -n");
    Ok(replicas)
}

/// Parses the value of `--default-ttl` as milliseconds. `none` is 0, as in the API.
fn parse_default_ttl_ms(text: &str) -> anyhow::Result<u64> {
    if text == "none" {
        return Ok(0);
    }
    let ttl = parse_duration(text)?;
    anyhow::ensure!(!ttl.is_zero(), "a TTL is at least 1ms; use `none` for keys that never expire");
    Ok(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX))
}

impl KeyspaceSettingArgs {
    fn sets_replicas(&self) -> bool {
        self.replication.n.is_some() || self.replicas.is_some()
    }

    /// Prints a warning if the keyspace has fewer copies than these arguments requested.
    fn warn_about_missing_replicas(&self, response: &v1::KeyspaceResponse) {
        let missing = response.missing_replicas;
        if missing > 0 && self.sets_replicas() {
            output::print_diagnostic(format!(
                "warning: there are too few nodes, so each key lacks {missing} of its replicas \
                 until more nodes join"
            ));
        }
    }

    fn to_alter_request(&self, name: String) -> v1::AlterKeyspaceRequest {
        v1::AlterKeyspaceRequest {
            name,
            replication_factor: self.replication.n.unwrap_or(0),
            read_quorum: self.replication.r.unwrap_or(0),
            write_quorum: self.replication.w.unwrap_or(0),
            limit_operations_per_second: self.operations,
            limit_bytes_per_second: self.bytes,
            feed_retention_ms: self.feed_retention_ms(),
            feed_max_bytes: self.feed_max_size,
            default_ttl_ms: self.default_ttl_ms,
            quota_bytes: self.quota,
            quota_policy: self.quota_policy().into(),
            region_replicas: self.replicas_by_region(),
            force: self.force,
            leader_region: self.leader_region.clone(),
            read_level: level_to_proto(self.read_level),
            write_level: level_to_proto(self.write_level),
        }
    }

    fn replicas_by_region(&self) -> BTreeMap<String, u32> {
        self.replicas.clone().unwrap_or_default().into()
    }

    fn quota_policy(&self) -> v1::QuotaPolicy {
        v1::QuotaPolicy::named(&self.quota_policy.as_ref().map(value_name).unwrap_or_default())
    }

    fn feed_retention_ms(&self) -> Option<u64> {
        self.feed_retention.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX))
    }
}

/// Runs a `coterie keyspace` subcommand.
pub(crate) async fn run(cluster: &ClusterEndpoints, command: KeyspaceCommand) -> Result<()> {
    let (verb, response) = match command {
        KeyspaceCommand::Create { name, mode, merge, shards, settings, if_not_exists } => {
            let request = v1::CreateKeyspaceRequest {
                name,
                mode: v1::Mode::named(&value_name(&mode)).into(),
                replication_factor: settings.replication.n.unwrap_or(0),
                read_quorum: settings.replication.r.unwrap_or(0),
                write_quorum: settings.replication.w.unwrap_or(0),
                limit_operations_per_second: settings.operations,
                limit_bytes_per_second: settings.bytes,
                feed_retention_ms: settings.feed_retention_ms(),
                feed_max_bytes: settings.feed_max_size,
                default_ttl_ms: settings.default_ttl_ms,
                quota_bytes: settings.quota,
                quota_policy: settings.quota_policy().into(),
                region_replicas: settings.replicas_by_region(),
                force: settings.force,
                leader_region: settings.leader_region.clone(),
                read_level: level_to_proto(settings.read_level),
                write_level: level_to_proto(settings.write_level),
                merge: v1::Merge::named(&value_name(&merge)).into(),
                shards,
                if_not_exists,
            };
            let response = cluster.call(request).await?;
            settings.warn_about_missing_replicas(&response);
            if !response.differences.is_empty() {
                output::print_diagnostic(format!(
                    "warning: the keyspace has been altered, and keeps {}",
                    response.differences.join("; ")
                ));
            }
            // Wait until each shard's Raft group has elected a leader, so that the strong
            // keyspace is usable when this command returns.
            if mode == ModeArg::Strong
                && let Some(keyspace) = &response.definition
                && let Err(reason) = groups::wait_for_leaders(cluster, keyspace).await
            {
                let consequence = "writes to a shard wait until it has elected a leader";
                output::print_diagnostic(format!(
                    "note: the keyspace exists, but {reason}; {consequence}"
                ));
            }
            (if response.already_existed { "kept existing" } else { "created" }, response)
        }
        KeyspaceCommand::Alter(args) => ("altered", alter_keyspace(cluster, args).await?),
        KeyspaceCommand::List { trash: true, .. } => return trash::list_trash(cluster).await,
        KeyspaceCommand::List { name: None, .. } => {
            let all = cluster.call(v1::ListKeyspacesRequest {}).await?;
            return print_result(json!(all), format_keyspaces_table(&all.keyspaces));
        }
        KeyspaceCommand::List { name: Some(name), .. } => {
            let all = cluster.call(v1::ListKeyspacesRequest {}).await?.keyspaces;
            if all.iter().all(|keyspace| keyspace.name != name) {
                trash::check_not_in_trash(cluster, &name).await?;
            }
            let keyspace = find_unique("keyspace", &name, all, |keyspace| keyspace.name == name)?;
            return print_result(json!(keyspace), describe_keyspace_with_guarantee(&keyspace));
        }
        KeyspaceCommand::Drop(args) => return trash::drop_keyspace(cluster, args).await,
        KeyspaceCommand::Undrop(args) => {
            ("undropped", trash::undrop_keyspace(cluster, args).await?)
        }
    };
    let keyspace = response.definition.unwrap_or_default();
    if keyspace.weak {
        output::print_diagnostic(format_args!("note: {}", describe_guarantee(&keyspace)));
    }
    print_result(json!(keyspace), format!("{verb} {}", format_keyspace_summary(&keyspace)))
}

/// Sends the request of `coterie keyspace alter`.
async fn alter_keyspace(
    cluster: &ClusterEndpoints,
    args: AlterArgs,
) -> Result<v1::KeyspaceResponse> {
    let AlterArgs { name, settings, read_only, shards, yes } = args;
    let force = settings.force;
    let unchanged = v1::AlterKeyspaceRequest { name: name.clone(), force, ..Default::default() };
    let request = settings.to_alter_request(name.clone());
    if (read_only.is_some() || shards.is_some()) && request != unchanged {
        let problem = "--read-only and --shards cannot be combined with other changes";
        return Err(Failure::invalid_usage(problem));
    }
    if let Some(read_only) = read_only {
        return cluster.call(v1::SetReadOnlyRequest { keyspace: name, read_only, force }).await;
    }
    if let Some(shards) = shards {
        output::print_diagnostic(format_args!(
            "note: if the change is accepted, writes to {name} fail until all keys are copied, and \
             its locks, leases and watches end"
        ));
        if !yes {
            confirm_at_terminal("Continue?", "nothing was changed")?;
        }
        return cluster.call(v1::ReshardKeyspaceRequest { name, shards }).await;
    }
    let response = cluster.call(request).await?;
    settings.warn_about_missing_replicas(&response);
    if settings.sets_replicas() && !output::is_json() {
        output::print_diagnostic(
            "note: replicas are added or removed in the background; run `coterie cluster \
             transfers --watch` to wait for them",
        );
    }
    if force {
        print_transfer_notes(cluster).await;
    }
    Ok(response)
}

/// Returns the only item in `all` that satisfies `matches`.
///
/// Fails if there is none or more than one. `kind` (the type of item) and `name` (the name or
/// prefix that the user entered) are used only in the error message.
pub(crate) fn find_unique<T>(
    kind: &str,
    name: &str,
    all: Vec<T>,
    matches: impl Fn(&T) -> bool,
) -> Result<T> {
    let mut found = all.into_iter().filter(matches);
    match (found.next(), found.next()) {
        (Some(item), None) => Ok(item),
        (None, _) => Err(Failure::new(
            CliExitCode::NotFound,
            format!("{kind} {name:?} not found; run `coterie {kind} list` to see all {kind}s"),
        )),
        _ => Err(Failure::invalid_usage(format!(
            "{kind} prefix {name:?} is ambiguous; use a longer prefix"
        ))),
    }
}

fn format_keyspaces_table(keyspaces: &[v1::Keyspace]) -> String {
    let quorum = |keyspace: &v1::Keyspace, level, count| match keyspace.mode() {
        v1::Mode::Strong => "-".to_owned(),
        _ => format_quorum(level, count),
    };
    columns!(keyspaces, keyspace => "NAME" name, ">ID" keyspace_id, "MODE" (keyspace.mode()),
        ">SHARDS" (format_shards(keyspace.shards)), ">N" replication_factor,
        ">R" (quorum(keyspace, keyspace.read_level(), keyspace.read_quorum)),
        ">W" (quorum(keyspace, keyspace.write_level(), keyspace.write_quorum)),
        "?REPLICAS" (format_region_replicas(&keyspace.region_replicas).as_deref().unwrap_or("-")),
        "NOTES" (notes(keyspace)))
}

/// Formats a default quorum: the level if there is one, or else the number of replicas.
fn format_quorum(level: v1::Level, count: u32) -> String {
    if level == v1::Level::Unspecified { count.to_string() } else { level.to_string() }
}

/// Formats replicas per region as `eu=3,us=3`. Returns `None` if no region is listed.
pub(crate) fn format_region_replicas(replicas: &BTreeMap<String, u32>) -> Option<String> {
    let replicas = RegionReplicas::from_iter(replicas.clone());
    (!replicas.is_empty()).then(|| replicas.to_string())
}

/// Formats a number of shards for a table. A quorum keyspace has none.
pub(crate) fn format_shards(shards: Option<u32>) -> String {
    shards.map_or_else(|| "-".to_owned(), |shards| shards.to_string())
}

/// Formats the NOTES column of `coterie keyspace list`. It shows `weak` if R + W <= N, the merge
/// strategy if that is not the default, and any default TTL, rate limits and change feed.
fn notes(keyspace: &v1::Keyspace) -> String {
    let weak = keyspace.weak.then(|| String::from("weak"));
    weak.into_iter().chain(setting_notes(keyspace)).collect::<Vec<_>>().join(", ")
}

/// Returns display notes for the keyspace's merge strategy (omitted if it is the default) and for
/// its leader region, default TTL, rate limits, quota and change feed, if it has them.
fn setting_notes(keyspace: &v1::Keyspace) -> impl Iterator<Item = String> {
    let is_default = matches!(keyspace.merge(), v1::Merge::Unspecified | v1::Merge::Lww);
    let merge = (!is_default).then(|| keyspace.merge().to_string());
    let operations = keyspace.limit_operations_per_second.map(|limit| format!("{limit} ops/s"));
    let bytes = keyspace.limit_bytes_per_second.map(|limit| format!("{}/s", format_size(limit)));
    let limits: Vec<String> = operations.into_iter().chain(bytes).collect();
    let limits =
        (!limits.is_empty()).then(|| format!("limited to {} per node", limits.join(" and ")));
    let feed = keyspace.feed_retention_ms.zip(keyspace.feed_max_bytes).map(|(age_ms, bytes)| {
        let age = format_duration(Duration::from_millis(age_ms));
        format!("change feed of {age} or {}", format_size(bytes))
    });
    let leaders = keyspace.leader_region.as_ref().map(|region| format!("leaders in {region}"));
    let ttl = keyspace.default_ttl_ms.map(Duration::from_millis);
    let ttl = ttl.map(|ttl| format!("default TTL of {}", format_duration(ttl)));
    let read_only = keyspace.read_only.then(|| String::from("read-only"));
    [read_only, merge, leaders, ttl, limits, quota_note(keyspace), feed].into_iter().flatten()
}

/// Describes the keyspace's quota and, if it is known, its usage.
fn quota_note(keyspace: &v1::Keyspace) -> Option<String> {
    let evicts = keyspace.quota_policy() == v1::QuotaPolicy::Evict;
    let Some(quota) = keyspace.quota_bytes.map(format_size) else {
        return evicts.then(|| String::from("evicts keys once it has a quota"));
    };
    let kind = if evicts { "evicts keys above" } else { "quota of" };
    let used = keyspace.quota_used_bytes.map(|bytes| format!(" ({} used)", human_size(bytes)));
    Some(format!("{kind} {quota}{}", used.unwrap_or_default()))
}

pub(crate) fn format_keyspace_summary(keyspace: &v1::Keyspace) -> String {
    let v1::Keyspace { name, replication_factor, .. } = keyspace;
    let mode = keyspace.mode();
    let regions = format_region_replicas(&keyspace.region_replicas);
    let regions = regions.map(|replicas| format!(" ({replicas})")).unwrap_or_default();
    let read = format_quorum(keyspace.read_level(), keyspace.read_quorum);
    let write = format_quorum(keyspace.write_level(), keyspace.write_quorum);
    let quorums =
        if mode == v1::Mode::Strong { String::new() } else { format!(" R={read} W={write}") };
    let text = format!("{name}: {mode}, N={replication_factor}{regions}{quorums}");
    let shards = keyspace.shards.map(|shards| output::format_count(shards as usize, "shard"));
    let parts = [text].into_iter().chain(shards).chain(setting_notes(keyspace));
    parts.collect::<Vec<_>>().join(", ")
}

fn describe_keyspace_with_guarantee(keyspace: &v1::Keyspace) -> String {
    let summary = format_keyspace_summary(keyspace);
    format!("{summary} (id {})\n{}", keyspace.keyspace_id, describe_guarantee(keyspace))
}

/// States what requests at the keyspace's defaults can rely on, or what they give up.
pub(crate) fn describe_guarantee(keyspace: &v1::Keyspace) -> &'static str {
    let levels = [keyspace.read_level(), keyspace.write_level()];
    match (keyspace.mode(), keyspace.weak) {
        (v1::Mode::Strong, _) => {
            "linearizable reads and writes; each requires a majority of the replicas"
        }
        (_, true) if levels == [v1::Level::LocalQuorum; 2] => {
            "reads see all writes previously acknowledged in the same region, unless a sloppy \
             quorum is used; they may miss writes from other regions"
        }
        (_, false) => {
            "reads see all previously acknowledged writes, unless a sloppy quorum is used"
        }
        (_, true) if levels != [v1::Level::Unspecified; 2] => {
            "reads may miss the latest acknowledged write, because their quorums may not overlap"
        }
        (_, true) if keyspace.write_quorum == 1 => {
            "reads may miss the latest acknowledged write, because R + W <= N; with W = 1, losing \
             one disk can also lose acknowledged writes"
        }
        (_, true) => "reads may miss the latest acknowledged write, because R + W <= N",
    }
}

/// Returns the name of an enum value as it appears on the command line and in the API.
fn value_name(choice: &impl clap::ValueEnum) -> String {
    choice.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_keyspace(name: &str, mode: &str, weak: bool) -> v1::Keyspace {
        let name = name.to_owned();
        let mode = v1::Mode::named(mode).into();
        let replication_factor = 3;
        let read_quorum = 1;
        let write_quorum = 2;
        let merge = v1::Merge::Lww.into();
        let keyspace =
            v1::Keyspace { name, keyspace_id: 4, mode, merge, weak, ..Default::default() };
        v1::Keyspace { replication_factor, read_quorum, write_quorum, ..keyspace }
    }

    #[test]
    fn table_has_one_row_per_keyspace() {
        let text = format_keyspaces_table(&[
            v1::Keyspace { shards: Some(16), ..sample_keyspace("a", "strong", false) },
            sample_keyspace("b", "quorum", true),
        ]);
        let lines: Vec<&str> = text.lines().map(str::trim_end).collect();
        let expected = [
            "NAME  ID  MODE    SHARDS  N  R  W  NOTES",
            "a      4  strong      16  3  -  -",
            "b      4  quorum       -  3  1  2  weak",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn rate_limits_appear_in_summary_table_and_json() {
        let limited = v1::Keyspace {
            limit_operations_per_second: Some(100),
            limit_bytes_per_second: Some(1 << 20),
            ..sample_keyspace("k", "quorum", true)
        };
        let text = format_keyspace_summary(&limited);
        assert_eq!(text, "k: quorum, N=3 R=1 W=2, limited to 100 ops/s and 1MiB/s per node");
        let siblings = v1::Keyspace { merge: v1::Merge::Siblings.into(), ..limited.clone() };
        let text = format_keyspace_summary(&siblings);
        assert!(text.starts_with("k: quorum, N=3 R=1 W=2, siblings, limited to"), "{text}");
        let table = format_keyspaces_table(std::slice::from_ref(&limited));
        assert!(table.contains("weak, limited to 100 ops/s and 1MiB/s per node"), "{table}");
        assert_eq!(json!(limited)["limit_operations_per_second"], 100);
    }

    #[test]
    fn default_ttl_is_parsed_and_listed() {
        let parsed = ["2s", "none", "0s"].map(|text| parse_default_ttl_ms(text).ok());
        assert_eq!(parsed, [Some(2000), Some(0), None]);
        let keyspace =
            v1::Keyspace { default_ttl_ms: Some(2000), ..sample_keyspace("k", "quorum", false) };
        assert_eq!(notes(&keyspace), "default TTL of 2s");
    }

    #[test]
    fn description_states_consistency_guarantee() {
        for (mode, weak, start) in [
            ("strong", false, "k: strong, N=3 (id 4)\nlinearizable"),
            ("quorum", true, "k: quorum, N=3 R=1 W=2 (id 4)\nreads may miss"),
        ] {
            let text = describe_keyspace_with_guarantee(&sample_keyspace("k", mode, weak));
            assert!(text.starts_with(start), "{text}");
        }
    }

    #[test]
    fn region_settings_appear_in_description_and_table() {
        let keyspace = v1::Keyspace {
            region_replicas: [("us".to_owned(), 1), ("eu".to_owned(), 2)].into(),
            read_level: v1::Level::LocalQuorum.into(),
            write_level: v1::Level::LocalQuorum.into(),
            ..sample_keyspace("k", "quorum", true)
        };
        let text = describe_keyspace_with_guarantee(&keyspace);
        let summary = "k: quorum, N=3 (eu=2,us=1) R=local_quorum W=local_quorum (id 4)\n";
        assert!(text.starts_with(summary) && text.contains("in the same region"), "{text}");
        let table = format_keyspaces_table(&[keyspace]);
        assert!(table.ends_with("3  local_quorum  local_quorum  eu=2,us=1  weak"), "{table}");
    }

    #[test]
    fn keyspace_json_uses_api_field_names() {
        let expected = json!({
            "name": "k",
            "keyspace_id": 4,
            "mode": "quorum",
            "merge": "lww",
            "replication_factor": 3,
            "read_quorum": 1,
            "write_quorum": 2,
            "weak": true,
            "read_only": false,
        });
        assert_eq!(json!(sample_keyspace("k", "quorum", true)), expected);
    }
}
