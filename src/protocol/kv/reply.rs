//! The answer to a request, and the guarantee that held for it.

use bytes::Bytes;
use serde::{Serialize, Serializer};

use crate::protocol::group::reply::StepResult;
use crate::protocol::group::value::elements;
use crate::types::{Expiry, NodeId, Version};

/// The answer to a request. Each operation fills in what it has to say.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reply {
    /// Of a read: the value; `None` when the key has none, was deleted or has expired. Of several
    /// siblings the one that was written last; of a counter its number in decimal digits; of a set
    /// its elements as an array in JSON.
    pub value: Option<Bytes>,
    /// Of a read: all values of the key, by the time of their writing, where there are several: in
    /// a keyspace that keeps siblings.
    pub siblings: Vec<Bytes>,
    /// Of a read: whether the value is a set.
    pub is_set: bool,
    /// Of an increment: what the counter stood at then. Of a change of a set: how many elements it
    /// had then. In a quorum keyspace both as far as the owner knew that took the change: changes
    /// that others took at the same time may be missing.
    pub count: i64,
    /// Of a write of a strong keyspace: what each step did; empty in a repeated answer that was too
    /// large to be remembered whole.
    pub steps: Vec<StepResult>,
    /// The guarantee that held.
    pub receipt: Receipt,
}

impl Reply {
    /// Of a read: the elements of a set, in the order of their bytes. Any other value has none.
    pub fn elements(&self) -> Vec<String> {
        let array = self.value.iter().filter(|_| self.is_set);
        array.flat_map(|array| elements(array)).map(String::from).collect()
    }

    /// Of a transaction: bytes of the value that the key of its last step has now.
    pub fn value_bytes_after(&self) -> u64 {
        self.steps.last().map_or(0, |step| step.value_bytes)
    }
}

/// The guarantee that held for one answer. In JSON, versions are the texts that clients give back,
/// and what does not apply is left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Receipt {
    /// Version written or read; `None` when no replica that was asked has a record, or when a write
    /// of a strong keyspace changed nothing.
    #[serde(serialize_with = "as_text")]
    pub version: Option<Version>,
    /// Replicas that the answer waited for: R or W.
    pub required: u32,
    /// Replicas in effect: N, or the number of members while there are fewer.
    pub replicas: u32,
    /// Nodes whose acknowledgement or answer counted.
    pub acknowledged: Vec<NodeId>,
    /// Primaries for which a hint was kept by the time of the answer.
    pub hinted: Vec<NodeId>,
    /// Fallbacks among `acknowledged`; not empty means that the quorum was sloppy.
    pub fallbacks: Vec<NodeId>,
    /// Stale replicas repaired before the answer.
    pub repaired: Vec<NodeId>,
    /// True while the cluster has fewer members than the replication factor.
    pub under_replicated: bool,
    /// Of a strong keyspace: what held, `linearizable`, `lease` or `stale`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consistency: Option<&'static str>,
    /// Of a strong keyspace: the node that answered for the group; ask it first next time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader: Option<NodeId>,
    /// When the value written or read ends by itself; in the past when it has.
    #[serde(rename = "expires_at_ms", skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<Expiry>,
    /// Of a write with a context: versions that replicas held and the writer had not seen. Those
    /// below `version` were replaced by the write; one above it replaced the write.
    #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "as_texts")]
    pub unseen: Vec<Version>,
    /// Of a keyspace that keeps siblings: how many the key has, as far as was heard.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub siblings: Option<u32>,
    /// Of a keyspace that joins copies: what to give back as context. A write of one of several
    /// siblings has none, for the next writer must read those first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub context: Option<String>,
}

impl Receipt {
    /// The text that a client gives back once it has seen this answer: of a key whose copies are
    /// joined its context, else the version.
    pub fn seen(&self) -> Option<String> {
        let version = || self.version.filter(|_| self.siblings.is_none());
        self.context.clone().or_else(|| version().map(|version| version.to_string()))
    }
}

fn as_text<S: Serializer>(version: &Option<Version>, serializer: S) -> Result<S::Ok, S::Error> {
    version.map(|version| version.to_string()).serialize(serializer)
}

fn as_texts<S: Serializer>(versions: &[Version], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(versions.iter().map(Version::to_string))
}
