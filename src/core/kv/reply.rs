//! The reply to a key-value request, and the receipt that describes how it was served.

use bytes::Bytes;
use coterie_primitives::stamp::Stamp;
use serde::{Serialize, Serializer};

use crate::collection::ValueKind;
use crate::collection::summary::ReportedValue;
use crate::shard::reply::TxnOpResult;
use crate::shard::value::decode_set_elements;
use crate::types::level::Level;
use crate::types::{Expiry, NodeId, ReplicaList, Revision, Version};
use crate::version::fields::FieldResult;

/// The result of a successful request. Each operation sets only the fields that apply to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reply {
    /// The value that was read, or `None` if the key is missing, deleted or expired.
    ///
    /// For a key with several siblings, this is the most recently written one. A counter is
    /// returned as decimal digits, and a set as a JSON array. Use [`Reply::reported_value`] to
    /// decode the named fields of a record.
    pub value: Option<Bytes>,
    /// All values of the key in write order, if a read found more than one. Only keyspaces that
    /// keep siblings set this.
    pub siblings: Vec<Bytes>,
    /// The format of the value that was read.
    pub kind: ValueKind,
    /// The counter's value after an increment, or the number of elements after a set update.
    ///
    /// In a quorum keyspace this is the view of the replica that applied the update, so it may miss
    /// concurrent updates on other replicas.
    pub count: i64,
    /// Whether the key existed before the request. Set by a change of the TTL in any keyspace, and
    /// by every write to a record keyspace.
    pub existed: bool,
    /// The result of each operation of an update of fields. In a record keyspace, an increment has
    /// one result, and a set update has two: one for the removals, followed by one for the additions.
    pub field_results: Vec<FieldResult>,
    /// The result of each operation in a write to a strong keyspace. The list is empty if the
    /// request is a retry of an already applied write whose original results were too large to be
    /// cached.
    pub results: Vec<TxnOpResult>,
    /// The revision of the key's shard as of which a read in a strong keyspace was served. Unlike
    /// the version in the receipt, it is also known for a missing key.
    pub read_revision: Option<Revision>,
    /// The stamp that was prepared, unless the keyspace offers none.
    pub stamp: Option<Box<Stamp>>,
    /// How the request was served, and with which guarantee.
    pub receipt: Receipt,
}

impl Reply {
    /// Returns the value that was read in the form in which clients see it.
    pub fn reported_value(&self) -> ReportedValue {
        ReportedValue::new(self.kind, self.value.clone())
    }

    /// Returns the elements of the set that was read, in byte order. Returns an empty list for any
    /// other type of value.
    pub fn elements(&self) -> Vec<String> {
        let array = self.value.iter().filter(|_| self.kind == ValueKind::InlineSet);
        array.flat_map(|array| decode_set_elements(array)).map(String::from).collect()
    }

    /// Returns the size in bytes of the value that the transaction's last operation left at its
    /// key.
    pub fn final_value_bytes(&self) -> u64 {
        self.results.last().map_or(0, |result| result.value_bytes)
    }

    /// Takes the result of a get-and-set, which may be between those of a condition and a TTL.
    pub fn take_get_and_set_result(&mut self) -> TxnOpResult {
        // Without a previous value, the first result still shows whether the key existed.
        let index = self.results.iter().position(|result| result.previous.is_some()).unwrap_or(0);
        self.results.get_mut(index).map(std::mem::take).unwrap_or_default()
    }
}

/// Describes how a request was served: the version, the replicas involved, and the guarantee that
/// held.
///
/// In JSON, versions use the string form that clients send back, and fields that do not apply are
/// omitted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Receipt {
    /// The version that was written or read. `None` if no contacted replica has a record, or if a
    /// write to a strong keyspace changed nothing.
    #[serde(serialize_with = "serialize_version")]
    pub version: Option<Version>,
    /// The quorum size (R or W).
    pub required: u32,
    /// The number of replicas of the key: the replication factor (N), or the number of cluster
    /// members if that is smaller. If `region` is set, only the replicas in that region.
    pub replicas: u32,
    /// The consistency level that was applied, whether the request or the keyspace's default named
    /// it. `None` if the quorum was a number. Quorum keyspaces only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub level: Option<Level>,
    /// The region to which the quorum was confined. The read and ordering guarantees then held only
    /// among requests in this region. `None` if they held across the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// The nodes whose responses counted toward the quorum.
    pub acknowledged: ReplicaList<NodeId>,
    /// The primary replicas for which the write had been stored as a hint by the time the reply was
    /// sent.
    pub hinted: Vec<NodeId>,
    /// The fallback nodes in `acknowledged`. A fallback node stored the write in place of an
    /// unavailable primary replica. If this list is not empty, the quorum was sloppy.
    pub fallbacks: Vec<NodeId>,
    /// The stale replicas that were repaired before the reply was sent.
    pub repaired: Vec<NodeId>,
    /// True if the key has fewer replicas than the replication factor, because the cluster is too
    /// small or new replicas are still being added.
    pub under_replicated: bool,
    /// The consistency that was provided: `linearizable`, `lease` or `stale`. Strong keyspaces
    /// only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consistency: Option<&'static str>,
    /// The node of the Raft group that served the request. Clients should send their next request
    /// for this partition to that node first. Strong keyspaces only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader: Option<NodeId>,
    /// The expiry time of the value that was written or read. It is in the past if the value has
    /// expired.
    #[serde(rename = "expires_at_ms", skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Expiry>,
    /// The versions that are concurrent with this write: replicas held them, but the writer's
    /// causal context shows that the writer had not seen them. The higher version wins, so this
    /// write replaced the listed versions that are lower than `version`, and was superseded by any
    /// that are higher.
    #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "serialize_versions")]
    pub unseen: Vec<Version>,
    /// The number of siblings of the key on the replicas that responded. Only keyspaces that keep
    /// siblings set this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub siblings: Option<u32>,
    /// The causal context to send with the next write, in a siblings or record keyspace. It is
    /// absent after a write that left several siblings, because the client must read those siblings
    /// before it can replace them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub context: Option<String>,
    /// The coordinator's time in Unix milliseconds, if the request had or prepared a stamp.
    /// Otherwise 0.
    #[serde(skip)]
    pub node_time_ms: u64,
}

impl Receipt {
    /// Returns the causal context if there is one, otherwise the version. A client sends this token
    /// with later requests to show that it has seen this reply.
    pub fn causal_token(&self) -> Option<String> {
        let version = || self.version.filter(|_| self.siblings.is_none());
        self.context.clone().or_else(|| version().map(|version| version.to_string()))
    }
}

fn serialize_version<S: Serializer>(
    version: &Option<Version>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    version.map(|version| version.to_string()).serialize(serializer)
}

fn serialize_versions<S: Serializer>(
    versions: &[Version],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(versions.iter().map(Version::to_string))
}
