//! Finds out whether this node still is the member that its data directory says, where nobody could
//! tell it over a stream.
//!
//! * Its cluster may have let it go while it was down, or while it was told that it may leave:
//!   members close their connections to a node as soon as it is forgotten.
//! * Another process may be the same member, one of the two with a copy of the data directory.
//! * It may be alone by mistake, as a node is that was started once without seeds, or a founder
//!   that has lost its disk. Then its seeds belong to another cluster, or another cluster has a
//!   member at its address.
//!
//! So it asks, by a call that needs no stream, members that are not connected, and wherever others
//! know this node itself. The only member of a cluster asks its seeds, too, and whoever asked it.
//!
//! The answers also have the keys of gossip. A node that was away for days has none that is good.
//! If nodes have moved meanwhile, they cannot find each other without gossip, so it does not hear
//! the system group either. So while a member is not connected, seeds and other members are asked
//! for the keys, one after another. What they say of this node does not count then: a seed may be a
//! node that was removed, and could have every member go.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;

use crate::net::gossip::Sealer;
use crate::net::peer::introduce::{Introduction, introduce};
use crate::node::context::tasks::Stop;
use crate::node::dispatcher::Attached;
use crate::node::service::Node;
use crate::node::topology::members::REMOVED;
use crate::tls::Tls;
use crate::types::{ClusterId, NodeId};

/// How often is asked.
const INTERVAL: Duration = Duration::from_secs(1);

/// How long an answer is waited for.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// Where those are reached who lately asked this node for its cluster, and have one themselves.
pub(crate) type Askers = Mutex<BTreeSet<SocketAddr>>;

/// Asks others about this node.
pub(crate) struct RemovalCheck {
    pub(crate) node: NodeId,
    /// The number of this start: another process that is this node has another.
    pub(crate) generation: u64,
    pub(crate) cluster: ClusterId,
    /// Where peers reach this node.
    pub(crate) address: SocketAddr,
    pub(crate) seeds: Vec<String>,
    pub(crate) tls: Arc<Tls>,
    pub(crate) askers: Arc<Askers>,
    pub(crate) sealer: Arc<Sealer>,
}

/// Why this node must not serve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    /// Its cluster has forgotten it.
    LetGo,
    /// Another process is this member.
    Copied(String),
    /// It is alone, and most likely ought to belong to another cluster.
    Stray(String),
}

impl RemovalCheck {
    /// Looks before the node comes to its cluster: it must not do so while another process is it.
    /// False when it is to stay away.
    pub(crate) async fn is_passed(&self, node: &Node) -> bool {
        let known = node.local.identity.get().members;
        let is_alone = known.iter().all(|(member, _)| member == self.node);
        let addresses = known.iter().map(|(_, member)| member.peer_address.to_string()).collect();
        match self.look(addresses, is_alone).await {
            None => return true,
            Some(Finding::LetGo) => node.local.health.bar(REMOVED),
            Some(Finding::Copied(why) | Finding::Stray(why)) => node.local.health.bar(&why),
        }
        false
    }

    /// Looks again and again until something is found, or the node stops.
    pub(crate) async fn run(self, node: Weak<Node>, mut stop: Stop) {
        let finding = async {
            if let Some(strange) = self.strange_seed().await {
                node.upgrade()?.local.health.notice(strange);
            }
            let mut turn = 0;
            loop {
                tokio::time::sleep(INTERVAL).await;
                let node = node.upgrade()?;
                let attached = node.dispatcher.attached.get()?;
                let (addresses, is_alone) = self.unheard(attached);
                let teller = self.teller(attached, turn);
                drop(node);
                turn += 1;
                if let Some(finding) = self.look(addresses, is_alone).await {
                    return Some(finding);
                }
                if let Some(teller) = teller {
                    // Another one is asked the next time.
                    let _silent = self.learn(&teller).await;
                }
            }
        };
        let found = stop.or(finding).await.flatten();
        let Some((node, finding)) = node.upgrade().zip(found) else { return };
        let Some(attached) = node.dispatcher.attached.get() else { return };
        match finding {
            Finding::LetGo => attached.members.on_let_go(),
            Finding::Stray(why) => node.local.health.bar(&why),
            Finding::Copied(why) => {
                node.local.health.bar(&why);
                // What this process says must not pass for what the other one does.
                let close = node.close.lock().take();
                if let Some(close) = close {
                    close.await;
                }
            }
        }
    }

    /// Members that nothing is heard of, and where the cluster knows this node; and whether it is
    /// the only member.
    fn unheard(&self, attached: &Attached) -> (BTreeSet<String>, bool) {
        let others = attached.members.others();
        let is_alone = others.is_empty();
        let silent = others.into_iter().filter(|(peer, _)| !attached.transport.is_connected(*peer));
        let own = attached.members.set().get(self.node).map(|member| member.peer_address);
        let addresses = silent.map(|(_, address)| address).chain(own);
        (addresses.map(|address| address.to_string()).collect(), is_alone)
    }

    /// One of the seeds and the other members, in turn, unless all members are connected.
    fn teller(&self, attached: &Attached, turn: usize) -> Option<String> {
        let others = attached.members.others();
        if others.iter().all(|(peer, _)| attached.transport.is_connected(*peer)) {
            return None;
        }
        let others = others.iter().map(|(_, address)| address.to_string());
        let all: Vec<String> = self.seeds.iter().cloned().chain(others).collect();
        all.get(turn % all.len()).cloned()
    }

    async fn ask(&self, address: &str) -> Result<Introduction, String> {
        introduce(&self.tls, address, Some(self.address), ASK_TIMEOUT).await
    }

    /// Asks a seed or a member, and takes over the keys of gossip that it has.
    async fn learn(&self, address: &str) -> Result<Introduction, String> {
        let told = self.ask(address).await?;
        let keys = told.gossip_keys.as_ref().filter(|_| told.cluster.cluster_id == self.cluster);
        keys.into_iter().for_each(|keys| self.sealer.hear(keys));
        Ok(told)
    }

    /// Asks at these addresses, and where those who answer know this node.
    async fn look(&self, mut next: BTreeSet<String>, is_alone: bool) -> Option<Finding> {
        let text = |address: SocketAddr| address.to_string();
        let mut asked = BTreeSet::from([text(self.address)]);
        if is_alone {
            next.extend(self.seeds.iter().cloned());
            next.extend(std::mem::take(&mut *self.askers.lock()).into_iter().map(text));
        }
        loop {
            let now: Vec<String> = next.difference(&asked).cloned().collect();
            if now.is_empty() {
                return None;
            }
            let calls = now.iter().map(|it| self.ask(it));
            let told = join_all(calls).await;
            for (address, told) in now.iter().zip(&told) {
                let Ok(told) = told else { continue };
                if let Some(finding) = self.judge(address, told, is_alone) {
                    return Some(finding);
                }
                if told.cluster.cluster_id == self.cluster {
                    next.extend(told.members.get(self.node).map(|own| text(own.peer_address)));
                }
            }
            asked.extend(now);
        }
    }

    /// Finds a seed that belongs to another cluster, and says so in words. A node that is alone
    /// does not serve for that reason; one with other members goes on, and its status warns.
    async fn strange_seed(&self) -> Option<String> {
        let told = join_all(self.seeds.iter().map(|seed| self.learn(seed))).await;
        let mut strange = (self.seeds.iter().zip(told))
            .filter_map(|(seed, told)| Some((seed, told.ok()?.cluster.cluster_id)))
            .filter(|(_, cluster)| *cluster != self.cluster);
        let (seed, theirs) = strange.next()?;
        Some(format!(
            "the seed {seed} belongs to cluster {theirs}, and this node to cluster {}: keys that \
             are there are not here; if this node belongs there, start it with an empty data \
             directory, else correct --seeds",
            self.cluster
        ))
    }

    fn judge(&self, address: &str, told: &Introduction, is_alone: bool) -> Option<Finding> {
        let Introduction { by: (node, generation), cluster, members, .. } = told;
        if (*node, *generation) == (self.node, self.generation) {
            // This very process, by another of its addresses.
            return None;
        }
        let ours = self.cluster;
        let theirs = cluster.cluster_id;
        if ours == theirs {
            let is_copied = *node == self.node;
            return match members.is_forgotten(self.node) {
                true => Some(Finding::LetGo),
                false => is_copied.then(|| {
                    Finding::Copied(format!(
                        "node {node} runs already, at {address}: one of the two has a copy of the \
                         other's data directory; stop this one, and empty its data directory if it \
                         is to join as a new node"
                    ))
                }),
            };
        }
        let mut there = members.iter().filter(|(_, member)| member.peer_address == self.address);
        match there.next() {
            _ if !is_alone => None,
            Some((member, known)) => Some(Finding::Stray(format!(
                "this node is alone in cluster {ours}, but at its address cluster {theirs} has the \
                 member {} ({member}): give it back the data directory of that member; or, if that \
                 is lost, empty this one and start it with --seeds {address}",
                known.name
            ))),
            None => self.seeds.iter().any(|seed| seed == address).then(|| {
                Finding::Stray(format!(
                    "this node is alone in cluster {ours}, which it founded when it was started \
                     without --seeds, but its seed {address} belongs to cluster {theirs}: empty \
                     its data directory to have it join that one, or start it without --seeds"
                ))
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ClusterSettings, Replication, TlsOptions};
    use crate::protocol::compatibility::ProtocolVersion;
    use crate::protocol::membership::{Member, MemberSet};
    use crate::types::Incarnation;

    const OWN: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);

    fn at(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    fn check() -> RemovalCheck {
        RemovalCheck {
            node: OWN,
            generation: 5,
            cluster: ClusterId(0xa),
            address: at(1),
            seeds: vec!["seed:9".to_owned()],
            tls: Tls::open(TlsOptions::default()).expect("no files"),
            askers: Arc::default(),
            sealer: Arc::new(Sealer::new(ClusterId(0xa), [0, 0])),
        }
    }

    /// An introduction by a member of a cluster that has these members, by id and port.
    fn told(by: (NodeId, u64), cluster: u64, members: &[(NodeId, u16)]) -> Introduction {
        let mut set = MemberSet::default();
        for (node, port) in members {
            let member = Member {
                incarnation: Incarnation(1),
                revision: 1,
                name: format!("n{}", node.0),
                zone: String::new(),
                vnodes: 1,
                peer_address: at(*port),
                client_address: at(*port + 100),
            };
            set.members.insert(*node, member);
        }
        let replication = Replication::default();
        let cluster_id = ClusterId(cluster);
        let cluster = ClusterSettings { cluster_id, partitions: 8, replication };
        let version = ProtocolVersion::OLDEST;
        Introduction { by, cluster, members: set, version, gossip_keys: None }
    }

    #[test]
    fn the_same_cluster_has_let_it_go_or_has_another_process_under_its_id() {
        let ours = 0xa;
        let pair = [(OWN, 1), (OTHER, 2)];
        let judge = |told| check().judge("127.0.0.1:2", &told, false);
        assert_eq!(judge(told((OTHER, 7), ours, &pair)), None);
        assert_eq!(judge(told((OWN, 5), ours, &pair)), None, "this very process");
        let found = judge(told((OWN, 6), ours, &pair));
        assert!(matches!(&found, Some(Finding::Copied(why)) if why.contains("127.0.0.1:2")));
        let mut without = told((OTHER, 7), ours, &pair);
        without.members.forgotten.insert(OWN);
        assert_eq!(judge(without), Some(Finding::LetGo));
    }

    #[test]
    fn only_who_is_alone_doubts_that_its_cluster_is_the_right_one() {
        let stranger = || told((OTHER, 7), 0xb, &[(OTHER, 2)]);
        let heir = || told((OTHER, 7), 0xb, &[(OTHER, 2), (NodeId(3), 1)]);
        let cases = [
            ("127.0.0.1:2", stranger(), true, None),
            ("seed:9", stranger(), true, Some("its seed seed:9 belongs to cluster 0000")),
            ("127.0.0.1:2", heir(), true, Some("has the member n3 (0000000000000003)")),
            ("seed:9", stranger(), false, None),
            ("127.0.0.1:2", heir(), false, None),
        ];
        for (address, told, is_alone, expected) in cases {
            let found = check().judge(address, &told, is_alone);
            let says =
                |text: &str| matches!(&found, Some(Finding::Stray(why)) if why.contains(text));
            assert_eq!(found.is_some(), expected.is_some(), "{address} {is_alone}: {found:?}");
            assert!(expected.is_none_or(says), "{found:?}");
        }
    }
}
