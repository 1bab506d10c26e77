//! Has the members work at a backup: each at the partitions that it owns, or whose files it sees.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::backup::catalogue::{Catalogue, Chain, MANIFEST, chains, find, lineage};
use crate::backup::manifest::{KeyspaceCopy, Manifest, Part};
use crate::backup::piece::name_of;
use crate::backup::{Backup, BackupProgress};
use crate::config::ROW_BYTES_MAX;
use crate::node::backups::{FileWork, PARTS_AT_ONCE, Work};
use crate::node::service::{Attached, report};
use crate::node::topology::Access;
use crate::protocol::message::{Chore, Class, Message};
use crate::protocol::system::placing::partition_ids;
use crate::types::{GroupId, KeyspaceId, NodeId, Place};

/// How often all who can write or restore a part are asked, and how long is waited in between: a
/// group needs a few seconds to elect another leader.
const ROUNDS_MAX: usize = 3;
const REST: Duration = Duration::from_secs(2);

/// How long a member is waited for whose stream stands. A large partition takes hours where a
/// machine has little time.
const CHORE_TIME_MAX: Duration = Duration::from_secs(12 * 3600);

/// Files of a place, and the members that see each of them: all where they share the place, one
/// where each has its own.
pub(super) type Files = BTreeMap<String, BTreeSet<NodeId>>;

/// Those who can do something with a part.
pub(super) enum Crew {
    /// The owners of a partition, the leader of its group first.
    Owners(Place),
    /// Members that see its files.
    Holders(Vec<NodeId>),
}

/// The members, as the node sees them that conducts something.
pub(super) struct Conductor<'n> {
    pub(super) attached: &'n Attached,
    /// A directory or a bucket.
    pub(super) place: &'n str,
    pub(super) told: &'n Mutex<BackupProgress>,
    /// Parts under way, by member.
    pub(super) busy: Mutex<BTreeMap<NodeId, usize>>,
}

impl Conductor<'_> {
    /// The members that this node reaches, itself included.
    pub(super) fn members(&self) -> BTreeSet<NodeId> {
        report::reached(self.attached)
    }

    /// All backups that any member sees.
    pub(super) async fn catalogue(&self) -> Result<Catalogue, String> {
        let mut backups = Catalogue::new();
        let seen: BTreeMap<NodeId, Catalogue> = self.everywhere(FileWork::Survey).await?;
        for (name, backup) in seen.into_values().flatten() {
            // One that was down has no manifest of what others have completed meanwhile.
            let worth = |it: &Backup| it.problem.is_empty().then_some(it.ended_ms);
            let known = backups.get(&name).and_then(worth);
            if known.is_none() || worth(&backup) > known {
                backups.insert(name, backup);
            }
        }
        Ok(backups)
    }

    pub(super) async fn files(&self, backup: &str) -> Result<Files, String> {
        let mut files = Files::new();
        let list = FileWork::List { backup: backup.to_owned() };
        for (node, names) in self.everywhere::<Vec<String>>(list).await? {
            for name in names {
                files.entry(name).or_default().insert(node);
            }
        }
        Ok(files)
    }

    /// Reads a document from one of the members that see it.
    pub(super) async fn read<T: DeserializeOwned>(
        &self,
        files: &Files,
        name: String,
    ) -> Result<T, String> {
        let seen_by = files.get(&name).ok_or_else(|| format!("{} has no {name}", self.place))?;
        let crew = Crew::Holders(seen_by.iter().copied().collect());
        self.have_done(&crew, &Work::Files(FileWork::Read { name })).await
    }

    /// Makes sure that all members have the same backup keys: else some could not read what others
    /// write.
    pub(super) async fn compare_keys(&self) -> Result<(), String> {
        let keys = self.attached.backups.keys().await?.mark();
        self.everywhere::<()>(FileWork::Compare { keys }).await.map(drop)
    }

    /// Refuses keyspaces of which a partition cannot be read now: trying it would take minutes.
    pub(super) fn check_quorums(&self, keyspaces: &[KeyspaceCopy]) -> Result<(), String> {
        let topology = self.attached.topology.load();
        let members = self.members();
        for KeyspaceCopy { keyspace, .. } in keyspaces {
            let Some(placement) = topology.placement(keyspace.id) else { continue };
            for partition in partition_ids(topology.ring.partitions()) {
                let ring = placement.read_ring(partition);
                let owners = ring.primaries(partition).iter();
                let up = owners.filter(|owner| members.contains(*owner)).count();
                let needed = placement.quorum(Access::Read, ring, None).unwrap_or_default();
                if up < needed as usize {
                    return Err(format!(
                        "partition {} of {:?} cannot be read: {needed} of its owners must be up, \
                         and {up} are",
                        partition.0, keyspace.name
                    ));
                }
            }
        }
        Ok(())
    }

    /// Stores a document where all members see it.
    pub(super) async fn store(&self, name: String, document: impl Serialize) -> Result<(), String> {
        self.compare_keys().await?;
        let document = json!(document);
        self.everywhere::<()>(FileWork::Store { name, document }).await.map(drop)
    }

    /// The manifests of a backup, by default the last complete one, and of those that it builds on,
    /// the newest first; and all their files.
    pub(super) async fn open(&self, name: &str) -> Result<(Vec<Manifest>, Files), String> {
        let backups = self.catalogue().await?;
        let (name, note) = find(&backups, name)?;
        *self.told.lock() = BackupProgress { name: name.to_owned(), note, ..Default::default() };
        let mut manifests = Vec::new();
        let mut all = Files::new();
        for name in lineage(&backups, name)? {
            let files = self.files(&name).await?;
            manifests.push(self.read(&files, name_of(&name, MANIFEST)).await?);
            all.extend(files);
        }
        Ok((manifests, all))
    }

    /// Has members read all parts of keyspaces, or restore them into others, in the run of this
    /// number: at many partitions at once, and at the parts of one in their order.
    pub(super) async fn work_through(
        &self,
        (manifests, files): (&[Manifest], &Files),
        keyspaces: &[KeyspaceCopy],
        into: Option<(&[KeyspaceId], u64)>,
    ) -> Result<(), String> {
        self.note_lacking(keyspaces);
        let mut jobs = Vec::new();
        for (at, copy) in keyspaces.iter().enumerate() {
            for chain in chains(manifests, &copy.keyspace.name)? {
                self.told.lock().parts += chain.len() as u64;
                jobs.push(self.work_at(files, chain, into.map(|(into, run)| (into[at], run))));
            }
        }
        self.run(jobs).await.map(drop)
    }

    async fn work_at(
        &self,
        files: &Files,
        chain: Chain<'_>,
        into: Option<(KeyspaceId, u64)>,
    ) -> Result<(), String> {
        for (backup, part) in chain {
            let crew = Crew::Holders(holders(files, &self.members(), (backup, part))?);
            let backup = backup.to_owned();
            let copy = part.clone();
            let work = match into {
                Some((into, run)) => Work::Restore { backup, part: copy, into, run },
                None => Work::Files(FileWork::Check { backup, part: copy }),
            };
            let _done: Value = self.have_done(&crew, &work).await?;
            self.note(part);
        }
        Ok(())
    }

    /// Does jobs, a few for each member at once; their results in any order.
    pub(super) async fn run<T, J: Future<Output = Result<T, String>>>(
        &self,
        jobs: Vec<J>,
    ) -> Result<Vec<T>, String> {
        let at_once = PARTS_AT_ONCE * self.members().len();
        stream::iter(jobs).buffer_unordered(at_once).try_collect().await
    }

    /// Tells of keyspaces that were only in part there when a backup of them began.
    pub(super) fn note_lacking(&self, keyspaces: &[KeyspaceCopy]) {
        for KeyspaceCopy { keyspace, lacks, .. } in keyspaces {
            if let Some(source) = lacks {
                let note = format!(
                    "{} may lack rows in this backup: its restoration from {source} was not over",
                    keyspace.name
                );
                self.told.lock().add_note(&note);
            }
        }
    }

    /// Tells that something was done with a part.
    pub(super) fn note(&self, part: &Part) {
        let mut told = self.told.lock();
        told.parts_done += 1;
        told.rows += part.rows;
        told.bytes += part.bytes();
    }

    /// Has one of the crew do something. If it fails, another one begins it anew.
    pub(super) async fn have_done<T: DeserializeOwned>(
        &self,
        crew: &Crew,
        work: &Work,
    ) -> Result<T, String> {
        let env = &self.attached.gate.replica.env;
        let mut problem = "no node that could do it can be reached".to_owned();
        let rounds = if matches!(work, Work::Files(_)) { 1 } else { ROUNDS_MAX };
        for round in 0..rounds {
            if round > 0 {
                env.sleep_until(env.now() + REST).await;
            }
            let mut asked = BTreeSet::new();
            while let Some(node) = self.engage(crew, &asked) {
                asked.insert(node);
                let done = self.ask(node, work).await;
                self.busy.lock().entry(node).and_modify(|parts| *parts -= 1);
                match done {
                    Ok(done) => return Ok(done),
                    Err(error) => problem = error,
                }
            }
        }
        Err(problem)
    }

    /// Chooses the next of the crew, and counts the part as one of its.
    fn engage(&self, crew: &Crew, asked: &BTreeSet<NodeId>) -> Option<NodeId> {
        let (nodes, leader) = match crew {
            Crew::Owners(place) => self.owners(*place),
            Crew::Holders(nodes) => (nodes.clone(), None),
        };
        let mut busy = self.busy.lock();
        let node = choose(&nodes, leader, asked, &busy)?;
        *busy.entry(node).or_default() += 1;
        Some(node)
    }

    /// The owners of a partition as they are now, and its leader in a strong keyspace.
    fn owners(&self, (keyspace, partition): Place) -> (Vec<NodeId>, Option<NodeId>) {
        if let Some(placement) = self.attached.topology.load().placement(keyspace) {
            return (placement.read_ring(partition).primaries(partition).to_vec(), None);
        }
        let groups = &self.attached.groups;
        let group = GroupId::of(partition);
        (groups.client.candidates(group), groups.gateway.leader(group))
    }

    /// Has every member do something at the place; the results by member. One must be able to list,
    /// and all to do anything else. One that is lost meanwhile is as one that was down.
    pub(super) async fn everywhere<T: DeserializeOwned>(
        &self,
        work: FileWork,
    ) -> Result<BTreeMap<NodeId, T>, String> {
        let is_read = matches!(work, FileWork::Survey | FileWork::List { .. });
        let nodes = self.members();
        let work = Work::Files(work);
        let results = join_all(nodes.iter().map(|node| self.ask::<T>(*node, &work))).await;
        let left = self.members();
        let mut found = BTreeMap::new();
        let mut fault = None;
        for (node, result) in nodes.into_iter().zip(results) {
            match result {
                Ok(result) => drop(found.insert(node, result)),
                Err(error) if left.contains(&node) => fault = Some(error),
                Err(_) => {}
            }
        }
        match fault {
            Some(fault) if !is_read || found.is_empty() => Err(fault),
            _ => Ok(found),
        }
    }

    /// Has a member do something, and waits for as long as its stream stands.
    async fn ask<T: DeserializeOwned>(&self, node: NodeId, work: &Work) -> Result<T, String> {
        let attached = self.attached;
        let chore = json!([self.place, work]).to_string();
        let done = match node == attached.gate.own {
            true => Ok(Bytes::from(attached.backups.serve(chore.as_bytes()).await)),
            false => self.send(node, Bytes::from(chore)).await,
        };
        let read = |done: Bytes| {
            let done = serde_json::from_slice::<Result<T, String>>(&done);
            done.unwrap_or_else(|error| Err(error.to_string()))
        };
        done.and_then(read).map_err(|problem| {
            let name = attached.members.set().get(node).map(|member| member.name.clone());
            format!("{}: {problem}", name.unwrap_or_else(|| node.to_string()))
        })
    }

    async fn send(&self, node: NodeId, body: Bytes) -> Result<Bytes, String> {
        if body.len() > ROW_BYTES_MAX {
            return Err(format!("{} bytes are too many for one message", body.len()));
        }
        let calls = &self.attached.calls;
        let chore = |request| Message::Chore(Chore { request, body });
        if let Ok(call) = calls.send(node, Class::Transfer, chore)
            && let Ok(Message::ChoreReply(reply)) = calls.reply(call, CHORE_TIME_MAX).await
        {
            return Ok(reply.body);
        }
        Err("the connection to it was lost".to_owned())
    }
}

/// The next one to ask: of those that were not asked yet the leader, else whoever has the least to
/// do.
fn choose(
    nodes: &[NodeId],
    leader: Option<NodeId>,
    asked: &BTreeSet<NodeId>,
    busy: &BTreeMap<NodeId, usize>,
) -> Option<NodeId> {
    let left = nodes.iter().copied().filter(|node| !asked.contains(node));
    left.min_by_key(|node| (Some(*node) != leader, busy.get(node).copied().unwrap_or_default()))
}

/// The members that see all files of a part.
pub(super) fn holders(
    files: &Files,
    members: &BTreeSet<NodeId>,
    (backup, part): (&str, &Part),
) -> Result<Vec<NodeId>, String> {
    let mut nodes = members.clone();
    for piece in &part.pieces {
        let file = name_of(backup, &piece.file);
        let seen_by = files.get(&file).ok_or_else(|| format!("{file} is missing"))?;
        nodes.retain(|node| seen_by.contains(node));
        if nodes.is_empty() {
            return Err(format!("no node that is up sees {file} and the files that go with it"));
        }
    }
    Ok(nodes.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::manifest::Piece;
    use crate::types::Sha256;

    #[test]
    fn work_goes_to_the_leader_or_to_whoever_has_least_to_do() {
        let [a, b, c] = [1, 2, 3].map(NodeId);
        let busy = BTreeMap::from([(a, 2), (b, 1), (c, 1)]);
        let next = |leader, asked: &[NodeId]| {
            choose(&[a, b, c], leader, &asked.iter().copied().collect(), &busy)
        };
        assert_eq!(next(None, &[]), Some(b));
        assert_eq!(next(Some(a), &[]), Some(a));
        assert_eq!(next(Some(a), &[a, b]), Some(c));
        assert_eq!(next(None, &[a, b, c]), None);
    }

    #[test]
    fn a_part_is_read_where_all_its_files_are() {
        let piece = |number: u32| Piece {
            file: format!("rows/orders.3.1.{number}"),
            bytes: 1,
            sha256: Sha256::of(b""),
            rows: 1,
        };
        let part = |pieces| Part {
            keyspace: "orders".to_owned(),
            partition: 3,
            since: None,
            through: 9,
            life: None,
            rows: 1,
            pieces,
        };
        let seen = |number: u32, by: &[u64]| {
            (format!("a/rows/orders.3.1.{number}"), by.iter().copied().map(NodeId).collect())
        };
        let files = Files::from([seen(0, &[1, 2]), seen(1, &[2, 7]), seen(2, &[7])]);
        let members = [1, 2].map(NodeId).into();
        let found = |numbers: &[u32]| {
            holders(&files, &members, ("a", &part(numbers.iter().copied().map(piece).collect())))
        };
        assert_eq!(found(&[]), Ok(vec![NodeId(1), NodeId(2)]));
        assert_eq!(found(&[0, 1]), Ok(vec![NodeId(2)]));
        assert!(found(&[0, 2]).unwrap_err().starts_with("no node that is up sees a/rows/orders"));
        assert_eq!(found(&[3]), Err("a/rows/orders.3.1.3 is missing".to_owned()));
    }
}
