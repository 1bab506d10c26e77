//! Election of the bootstrap node, which creates a new cluster.
//!
//! Each new node polls its seeds. Once all of them report that they are new too, it durably votes
//! for the lowest node ID that it has seen. A node bootstraps the cluster when it has its own vote
//! and that of every seed. The other nodes then find a member among their seeds, and join.
//!
//! A node only ever moves its vote to a lower ID, so a candidate that has voted for another node can
//! no longer win. A vote for another node moves only after that candidate has withdrawn in this way.
//! Two nodes that share a seed therefore cannot both win, unless that seed loses its disk.
//!
//! A majority would not be enough: an unreachable seed may hold the data of an existing cluster.
//!
//! If all seeds lose their disks, only the other members know that the cluster exists. These
//! *survivors* send a [`SeedClaim`] to the seeds every [`CLAIM_INTERVAL`]. A node that has received
//! one leaves the election, and no node bootstraps before it has listened for [`CLAIM_WAIT`].
//!
//! A node without seeds holds no election. It listens for [`LONE_CLAIM_WAIT`], and bootstraps only
//! if no survivor expects a member at its address.
//!
//! Seeds are identified only by address, so each node must be listed once, and DNS that leads all
//! seeds to other new nodes produces a separate cluster. Where seed lists differ, the loss of their
//! common seeds can produce a second cluster.
//!
//! If a node that has received a vote loses its disk before another seed has joined, the others
//! wait for it forever. The bootstrap node's `expected-nodes` is recorded, and has no effect once
//! the cluster has formed.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::plant;
use crate::types::{ClusterId, NodeId};

/// How often a member sends its [`SeedClaim`] while it is connected to none of its seeds.
pub const CLAIM_INTERVAL: Duration = Duration::from_millis(250);

/// How long a node listens for claims before it may bootstrap. The election runs meanwhile.
pub const CLAIM_WAIT: Duration = Duration::from_secs(1);

/// How often a member sends its [`SeedClaim`] while it is not connected to some other member.
pub const MEMBER_CLAIM_INTERVAL: Duration = Duration::from_millis(500);

/// How long a node without seeds listens for claims before it bootstraps.
pub const LONE_CLAIM_WAIT: Duration = Duration::from_secs(2);

/// A member of an existing cluster whose seeds have lost their data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survivor {
    /// The member's cluster.
    pub cluster: ClusterId,
    /// The member's peer address.
    pub address: SocketAddr,
}

/// A member's statement that its cluster expects its own nodes at certain addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeedClaim {
    /// The member that sent the claim.
    pub sender: Survivor,
    /// The peer addresses of the sender's seeds, and of the members that it is not connected to.
    pub addresses: BTreeSet<SocketAddr>,
    /// The member that the sender expects at the address to which it sent the claim, if any.
    #[serde(default)]
    pub receiver: Option<NodeId>,
}

impl SeedClaim {
    /// Returns whether the claim includes all `seeds`, which are the receiver's seeds other than
    /// itself. A partial match means only that an unrelated cluster has reused some addresses.
    pub fn covers(&self, seeds: &BTreeSet<SocketAddr>) -> bool {
        !seeds.is_empty() && seeds.is_subset(&self.addresses)
    }
}

/// What a new node knows about survivors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SurvivorSearch {
    /// The node has listened for this long without receiving a claim that covers its seeds.
    NoneFor(Duration),
    /// The node has received such a claim since it started.
    Found(Survivor),
}

/// The election state of a node that belongs to no cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ballot {
    /// The voter.
    pub node: NodeId,
    /// The candidate for which the voter has durably voted.
    pub vote: Option<NodeId>,
}

/// A seed's response to one poll.
#[derive(Clone, Debug)]
pub struct SeedBallot {
    /// The seed's address, for messages.
    pub seed: String,
    /// The seed's ballot, or a description of why there is none.
    pub ballot: Result<Ballot, String>,
}

/// The next step of a new node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ElectionStep {
    /// Persist a vote for this candidate, and only then report it to other nodes.
    Vote(NodeId),
    /// Create the cluster.
    Bootstrap {
        /// The number of distinct nodes that have voted, including the local one. By default, the
        /// cluster serves no keys until it has this many members.
        voters: u32,
    },
}

/// The reason why a new node has to poll its seeds again.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ElectionWait {
    /// Some seeds are not known to be new. Holds one description for each.
    #[error("waiting for a seed: {}", .0.join("; "))]
    MissingSeeds(Vec<String>),
    /// All seeds are new, but there are too few of them.
    #[error(
        "found {found} of the {required} nodes that a new cluster needs; --seeds must resolve to \
         all --expected-nodes, and each seed to a different node"
    )]
    TooFewNodes {
        /// The number of distinct nodes, including the local one.
        found: usize,
        /// The minimum number of nodes.
        required: usize,
    },
    /// The local node is the candidate, and lacks the votes of these seeds.
    #[error("waiting for {} to vote for this node as the bootstrap node", .0.join(", "))]
    MissingVotes(Vec<String>),
    /// This seed is the candidate.
    #[error("waiting for {0} to bootstrap the cluster")]
    OtherCandidate(String),
    /// The candidate may have created a cluster, so the vote for it cannot be withdrawn.
    #[error(
        "waiting for node {0} to bootstrap the cluster, but it is not among the seeds; correct \
         --seeds, or, if that node has lost its data directory, stop all nodes of the new cluster \
         and empty their data directories"
    )]
    CandidateMissing(NodeId),
    /// The local node has won the election, but a survivor's claim may still arrive.
    #[error("checking whether the seeds belong to an existing cluster")]
    ClaimsPending,
    /// The seeds belonged to a cluster that still has a running member.
    #[error(
        "data directory is empty, but the node at {address} is a member of cluster {cluster}, to \
         which this node's seeds belonged; start every member that still has its data, and \
         restore the other data directories if you can; only if most members are permanently lost, \
         run `coterie raft recover` on that node, then `coterie cluster remove NAME --force` for \
         each lost member, and restart this node with --seeds {address}, and with a new join \
         token if it has one (see docs/how-to/recover-a-lost-majority.md); to create a new cluster \
         instead, stop the members of the old one, and restart the seeds",
        address = .0.address,
        cluster = .0.cluster
    )]
    SurvivorFound(Survivor),
}

/// Returns the next step of the node with the ballot `local`, given one response from each of its
/// seeds. The seeds may include the node itself. At least `required` distinct nodes must take part.
///
/// # Errors
/// Returns the reason to wait if there is nothing to do.
///
/// # Examples
/// ```
/// use coterie_core::cluster::bootstrap::{
///     Ballot, CLAIM_WAIT, ElectionStep, SeedBallot, SurvivorSearch, next_step,
/// };
/// use coterie_core::types::NodeId;
///
/// let ballot = |node, vote| Ballot { node: NodeId(node), vote };
/// let vote = Some(NodeId(1));
/// let seeds = [SeedBallot { seed: "b:7401".into(), ballot: Ok(ballot(2, vote)) }];
/// let search = SurvivorSearch::NoneFor(CLAIM_WAIT);
/// assert_eq!(next_step(ballot(1, None), &seeds, 2, search), Ok(ElectionStep::Vote(NodeId(1))));
/// let elected = ElectionStep::Bootstrap { voters: 2 };
/// assert_eq!(next_step(ballot(1, vote), &seeds, 2, search), Ok(elected));
/// assert!(next_step(ballot(1, vote), &seeds, 3, search).is_err());
/// ```
pub fn next_step(
    local: Ballot,
    seeds: &[SeedBallot],
    required: usize,
    search: SurvivorSearch,
) -> Result<ElectionStep, ElectionWait> {
    plant!(BootstrapIgnoresSurvivor, let search = SurvivorSearch::NoneFor(CLAIM_WAIT));
    let listened = match search {
        SurvivorSearch::Found(survivor) => return Err(ElectionWait::SurvivorFound(survivor)),
        SurvivorSearch::NoneFor(listened) => listened,
    };
    plant!(BootstrapBeforeClaimsArrive, let listened = CLAIM_WAIT);

    let missing: Vec<String> = seeds.iter().filter_map(|seed| seed.ballot.clone().err()).collect();
    plant!(BootstrapIgnoresMissingSeeds, let missing = Vec::new());
    if !missing.is_empty() {
        return Err(ElectionWait::MissingSeeds(missing));
    }
    let responses = || seeds.iter().filter_map(|it| Some((&it.seed, *it.ballot.as_ref().ok()?)));
    let ballots = || responses().map(|(_, ballot)| ballot).chain([local]);
    let found = ballots().map(|ballot| ballot.node).collect::<BTreeSet<_>>().len();
    if found < required {
        return Err(ElectionWait::TooFewNodes { found, required });
    }

    let binding_vote = local.vote.filter(|candidate| *candidate != local.node);
    plant!(BootstrapVoteNotBinding, let binding_vote = None);
    if let Some(candidate) = binding_vote {
        let response = responses().find(|(_, ballot)| ballot.node == candidate);
        let (seed, ballot) = response.ok_or(ElectionWait::CandidateMissing(candidate))?;
        if ballot.vote.is_none_or(|vote| vote == candidate) {
            return Err(ElectionWait::OtherCandidate(seed.clone()));
        }
    }

    // Following the seeds' votes lets nodes agree although their seed lists differ.
    let candidates = ballots().map(|ballot| ballot.vote.unwrap_or(ballot.node));
    let lowest = candidates.fold(local.node, NodeId::min);
    if local.vote != Some(lowest) {
        return Ok(ElectionStep::Vote(lowest));
    }
    let undecided = responses().filter(|(_, ballot)| ballot.vote != Some(local.node));
    let undecided: Vec<String> = undecided.map(|(seed, _)| seed.clone()).collect();
    if lowest != local.node || !undecided.is_empty() {
        Err(ElectionWait::MissingVotes(undecided))
    } else if listened < CLAIM_WAIT {
        Err(ElectionWait::ClaimsPending)
    } else {
        plant!(BootstrapExpectsNoSeeds, let found = 1);
        Ok(ElectionStep::Bootstrap { voters: found as u32 })
    }
}
