//! The keyspace that an import writes to: what it supports, and when its keys expire.
#![allow(clippy::disallowed_methods, reason = "the CLI does not run in simulations")]

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use coterie_client::{Client, ClientError, CollectionType, Field, Keyspace, Level, Ttl};
use coterie_core::types::Key;
use coterie_primitives::placement::PartitionCount;
use coterie_proto::states::KeyspaceKind;
use coterie_proto::v1;
use parking_lot::Mutex;

use crate::cli::failure::{Failure, Result};
use crate::cli::import::record;
use crate::cli::import::row::{Content, Row, RowExpiry};

/// The keyspace that rows are imported into, and the replicas that the import waits for.
pub(super) struct Destination {
    pub(super) keyspace: Keyspace,
    /// `strong`, or the name of the merge strategy of a quorum keyspace.
    pub(super) kind: KeyspaceKind,
    /// The shards of a strong keyspace.
    pub(super) shards: Option<PartitionCount>,
    /// Applies to reads and writes.
    pub(super) level: Option<Level>,
    pub(super) write_quorum: Option<u32>,
    /// The largest request that the nodes' limits are known to allow.
    pub(super) accepted_size: Mutex<record::Size>,
    default_ttl: Ttl,
    /// Whether any member is known to run version 0.1.0.
    has_old_node: bool,
    /// The time that a node reported at `opened_at`.
    node_time_ms: u64,
    opened_at: Instant,
    /// The keys that hold only a part of their imported value, each with its first line.
    partial_keys: Mutex<BTreeMap<Key, u64>>,
}

impl Destination {
    /// Looks up the keyspace `name`.
    pub(super) async fn open(
        client: &Client,
        name: &str,
        level: Option<Level>,
        write_quorum: Option<u32>,
    ) -> Result<Destination> {
        let all = client.admin().list_keyspaces().await.map_err(Failure::from_write)?;
        let missing =
            || Failure::invalid_usage(format!("keyspace {name:?} not found; create it first"));
        let found = all.into_iter().find(|keyspace| keyspace.name == name).ok_or_else(missing)?;
        let status = client.admin().send(v1::StatusRequest {}).await.map_err(Failure::from_read)?;
        Ok(Destination {
            keyspace: client.keyspace(name),
            kind: match found.mode() {
                v1::Mode::Strong => KeyspaceKind::Strong,
                _ => KeyspaceKind::named(found.merge().name()),
            },
            shards: found.shards.and_then(PartitionCount::new),
            level,
            write_quorum,
            accepted_size: Mutex::default(),
            default_ttl: found
                .default_ttl_ms
                .map_or(Ttl::Never, |ms| Duration::from_millis(ms).into()),
            has_old_node: status.time_ms == 0
                || status.members.iter().any(|member| member.protocol_version == 1),
            node_time_ms: status.time_ms,
            opened_at: Instant::now(),
            partial_keys: Mutex::default(),
        })
    }

    /// Returns the cluster's time in Unix milliseconds. This machine's wall clock plays no part.
    pub(super) fn now_ms(&self) -> u64 {
        self.node_time_ms.saturating_add(self.opened_at.elapsed().as_millis() as u64)
    }

    pub(super) fn has_expired(&self, row: &Row) -> bool {
        row.expiry.time_ms().is_some_and(|time_ms| time_ms <= self.now_ms())
    }

    /// Returns the `ttl` option of an update, which would otherwise keep the key's expiry.
    pub(super) fn ttl_of_update(&self, row: &Row) -> Ttl {
        if row.expiry == RowExpiry::Default { self.default_ttl } else { row.expiry.ttl() }
    }

    /// Returns a function that checks whether the keyspace can store a row.
    pub(super) fn row_check(&self) -> impl Fn(&Row) -> Result<(), ClientError> + Send + use<> {
        let Destination { kind, has_old_node, .. } = *self;
        move |row| {
            let field = match row.collection().and_then(|part| part.stream.as_ref()) {
                Some(_) => Some("stream"),
                None => row.expiry.time_ms().map(|_| "expires_at_ms"),
            };
            if let Some(field) = field.filter(|_| has_old_node) {
                let problem =
                    "a node of version 0.1.0 cannot import it; complete the upgrade first";
                return Err(ClientError::invalid_argument(field, problem));
            }
            check_content(kind, &row.content)
        }
    }

    /// Records that the key of `row` has been changed, but does not have its whole value yet.
    pub(super) fn mark_partial(&self, row: &Row) {
        self.partial_keys.lock().entry(row.key.clone()).or_insert(row.line);
    }

    /// Records that `row` has been written or skipped.
    pub(super) fn record_finished(&self, row: &Row) {
        if row.collection().is_some_and(|part| part.expects_more) {
            self.mark_partial(row);
        } else {
            self.partial_keys.lock().remove(&row.key);
        }
    }

    pub(super) fn list_partial_keys(&self) -> String {
        self.partial_keys.lock().keys().map(Key::quoted).collect::<Vec<_>>().join(", ")
    }

    /// Returns the first line of any partly imported key, or `u64::MAX`.
    pub(super) fn first_partial_line(&self) -> u64 {
        self.partial_keys.lock().values().copied().min().unwrap_or(u64::MAX)
    }
}

/// Checks that keyspaces of the given `kind` support the content's type.
fn check_content(kind: KeyspaceKind, content: &Content) -> Result<(), ClientError> {
    let unsupported = |field, feature: &str, supported: &str| {
        let kind = if kind == KeyspaceKind::Lww { "last-write-wins" } else { kind.name() };
        let problem = format!(
            "a {kind} keyspace does not support {feature}; import into a {supported} keyspace"
        );
        Err(ClientError::invalid_argument(field, problem))
    };
    let is_set = |field: &Field| matches!(field, Field::Set(_));
    match (content, kind) {
        (Content::Fields(fields), KeyspaceKind::Strong) if fields.values().any(is_set) => {
            unsupported("fields", "sets within records", "record")
        }
        (Content::Value(_), _)
        | (Content::Siblings(_), KeyspaceKind::Siblings)
        | (Content::Fields(_) | Content::Set(_), KeyspaceKind::Record | KeyspaceKind::Strong)
        | (Content::Collection(_), KeyspaceKind::Strong) => Ok(()),
        (Content::Collection(part), KeyspaceKind::Record)
            if part.collection_type == CollectionType::Set =>
        {
            Ok(())
        }
        (Content::Fields(_), _) => unsupported("fields", "records", "record or strong"),
        (Content::Siblings(_), _) => unsupported("values", "several values of one key", "siblings"),
        (Content::Set(_), _) => unsupported("is_set", "sets", "record or strong"),
        (Content::Collection(_), _) => {
            unsupported("collection", "this type of collection", "strong")
        }
    }
}
