//! Whole backups: created, listed, checked and deleted by the node that is asked.
//!
//! A backup goes on under its name whoever conducts it. If two nodes do, as when the first one was
//! only thought to be lost, the manifest that is written first counts. If two begin one anew under
//! one name, that counts which `begun.json` is of.
//!
//! [`RequestError::Unfinished`] says which part was not done, and why.

mod conductor;
mod restoring;
pub(crate) mod schedules;
mod users;

use std::collections::{BTreeMap, BTreeSet};

use std::sync::Arc;

use parking_lot::Mutex;

use self::conductor::{Conductor, Crew, Files, holders};
use crate::backup::catalogue::{BEGUN, Catalogue, MANIFEST, USERS, last, name_at};
use crate::backup::manifest::{KeyspaceCopy, Manifest, Part, part_file};
use crate::backup::piece::name_of;
use crate::backup::{Backup, BackupProgress, BackupRequest};
use crate::node::backups::parts::PartWish;
use crate::node::backups::{FileWork, Work};
use crate::node::service::Node;
use crate::protocol::compatibility::ProtocolVersion;
use crate::protocol::kv::RequestError;
use crate::protocol::system::SystemState;
use crate::protocol::system::keyspace::Keyspace;
use crate::protocol::system::placing::partition_ids;
use crate::types::{KeyspaceId, PartitionId};

/// Bytes of a backup's name.
const NAME_BYTES_MAX: usize = 64;

impl Node {
    /// Writes, checks or restores a backup, and says how far it is.
    pub(crate) async fn run_backup(
        &self,
        order: &BackupRequest,
        told: &Arc<Mutex<BackupProgress>>,
    ) -> Result<(), RequestError> {
        let conductor = self.conductor(&order.place, told)?;
        let kind = ["restore", "verify"].into_iter().find(|kind| *kind == order.work);
        self.show_backup(kind.unwrap_or("backup"), told);
        match &*order.work {
            "create" => self.create_backup(&conductor, order).await,
            "restore" => self.restore_backup(&conductor, order).await,
            "verify" => conductor.verify(&order.name).await.map_err(unfinished),
            other => {
                let problem = format!("{other:?} is none; use create, verify or restore");
                Err(RequestError::invalid("work", problem))
            }
        }
    }

    /// Writes a backup, or goes on with one that was broken off.
    async fn create_backup(
        &self,
        conductor: &Conductor<'_>,
        order: &BackupRequest,
    ) -> Result<(), RequestError> {
        // This node may not have heard yet of a keyspace, or that one was restored.
        let state = conductor.attached.backups.decided().await.map_err(unfinished)?;
        let begun_ms = self.local.clock.time_ms();
        let mark = self.local.env.random();
        let name = match &*order.name {
            // Two nodes may begin one in the same second.
            "" => format!("{}-{:06x}", name_at(begun_ms), mark & 0xff_ffff),
            name => name.to_owned(),
        };
        check_name(&name)?;
        conductor.told.lock().name.clone_from(&name);
        let files = conductor.files(&name).await.map_err(unfinished)?;
        // One that was begun says itself which keyspaces it has. Some may be dropped by now.
        let is_begun = files.contains_key(&name_of(&name, BEGUN));
        let is_unknown = |name: &&String| !is_begun && state.keyspace_named(name).is_none();
        if let Some(name) = order.keyspaces.iter().find(is_unknown) {
            return Err(RequestError::UnknownKeyspace { name: name.clone() });
        }
        let cluster_id = state.settings().cluster_id.to_string();
        let head = Backup { name, cluster_id, begun_ms, ..Backup::default() };
        let asked = order.keyspaces.iter().cloned().collect();
        let begun = Manifest { head, mark, asked, ..Manifest::default() };
        conductor.write((&*state, &files), begun, order).await.map_err(unfinished)
    }

    /// The backups at a place, and those that were begun or cannot be read.
    pub(crate) async fn list_backups(&self, place: &str) -> Result<Catalogue, RequestError> {
        self.conductor(place, &Mutex::default())?.catalogue().await.map_err(unfinished)
    }

    /// Deletes a backup, complete or not, unless another one builds on it.
    pub(crate) async fn delete_backup(&self, place: &str, name: &str) -> Result<(), RequestError> {
        check_name(name)?;
        self.conductor(place, &Mutex::default())?.delete(name).await.map_err(unfinished)
    }

    fn conductor<'n>(
        &'n self,
        place: &'n str,
        told: &'n Mutex<BackupProgress>,
    ) -> Result<Conductor<'n>, RequestError> {
        self.known_system()?;
        let attached = self.attached()?;
        // Members with the earlier program know other chores, and other entries of restorations.
        attached.groups.gateway.check_version(ProtocolVersion(11))?;
        Ok(Conductor { attached, place, told, busy: Mutex::default() })
    }
}

impl Conductor<'_> {
    async fn write(
        &self,
        (state, files): (&SystemState, &Files),
        begun: Manifest,
        order: &BackupRequest,
    ) -> Result<(), String> {
        let name = begun.head.name.clone();
        if files.contains_key(&name_of(&name, MANIFEST)) {
            return if order.resumes { Ok(()) } else { Err(self.taken(&name)) };
        }
        self.compare_keys().await?;
        let begun = self.begin((state, files), begun, order.incremental).await?;
        self.note_lacking(&begun.keyspaces);
        let wishes = self.wishes(&begun).await?;
        self.told.lock().parts = wishes.len() as u64;
        let jobs = wishes.into_iter().map(|wish| self.write_part(files, wish));
        let parts = self.run(jobs.collect()).await?;
        let whole = self.without_dropped(begun, parts.into_iter().flatten().collect()).await?;
        self.store(name_of(&name, USERS), &users::copy(state)).await?;
        self.complete(whole).await
    }

    fn taken(&self, name: &str) -> String {
        format!("{} has a backup {name:?}; choose another name", self.place)
    }

    /// Leaves out keyspaces that were dropped while the backup was written, and says so.
    async fn without_dropped(
        &self,
        mut begun: Manifest,
        mut parts: Vec<Part>,
    ) -> Result<Manifest, String> {
        let state = self.attached.backups.decided().await?;
        let is_dropped = |it: &mut KeyspaceCopy| state.keyspace(it.keyspace.id).is_none();
        let dropped = begun.keyspaces.extract_if(.., is_dropped).map(|it| it.keyspace.name);
        let dropped: Vec<String> = dropped.collect();
        if !dropped.is_empty() {
            let note = format!("left out, as dropped meanwhile: {}", dropped.join(", "));
            self.told.lock().add_note(&note);
        }
        let Backup { keyspaces, rows, bytes, .. } = &mut begun.head;
        keyspaces.retain(|name| !dropped.contains(name));
        parts.retain(|part| !dropped.contains(&part.keyspace));
        let written = |name: &str| parts.iter().filter(|part| part.keyspace == name).count();
        let partitions = partition_ids(state.partitions()).count();
        if let Some(torn) = keyspaces.iter().find(|name| written(name) != partitions) {
            return Err(format!("not all partitions of {torn:?} were written"));
        }
        *rows = parts.iter().map(|part| part.rows).sum();
        *bytes = parts.iter().map(Part::bytes).sum();
        Ok(Manifest { parts, ..begun })
    }

    /// Stores the manifest, unless another node has begun anew under the name, or was faster. Rows
    /// that no manifest names stay until the backup is deleted: others may still count on them.
    async fn complete(&self, mut whole: Manifest) -> Result<(), String> {
        let name = &whole.head.name;
        let files = self.files(name).await?;
        let manifest = name_of(name, MANIFEST);
        let is_complete = files.contains_key(&manifest);
        let last = if is_complete { manifest.clone() } else { name_of(name, BEGUN) };
        if self.read::<Manifest>(&files, last).await?.mark != whole.mark {
            return Err(self.taken(name));
        }
        if is_complete {
            return Ok(());
        }
        whole.head.ended_ms = Some(self.attached.gate.replica.clock.time_ms());
        self.store(manifest, &whole).await
    }

    /// Finds what was begun under the name, or else begins it.
    async fn begin(
        &self,
        (state, files): (&SystemState, &Files),
        mut begun: Manifest,
        incremental: bool,
    ) -> Result<Manifest, String> {
        let name = &begun.head.name;
        let cluster_id = &begun.head.cluster_id;
        let file = name_of(name, BEGUN);
        if files.contains_key(&file) {
            let before: Manifest = self.read(files, file).await?;
            if before.head.cluster_id != *cluster_id {
                return Err(format!("another cluster has begun a backup {name:?} there"));
            }
            if before.asked != begun.asked {
                let [before, now] = [&before.asked, &begun.asked].map(show_asked);
                return Err(format!(
                    "{name:?} was begun with {before}, and not with {now}: ask for those, or \
                     choose another name"
                ));
            }
            return Ok(before);
        }
        let copy = |keyspace: &Keyspace| KeyspaceCopy {
            keyspace: keyspace.clone(),
            restored: state.backups().restored.get(&keyspace.id).copied(),
            lacks: state.backups().restoring.get(&keyspace.id).cloned(),
        };
        let is_asked = |name: &String| begun.asked.is_empty() || begun.asked.contains(name);
        begun.keyspaces = state.keyspaces().filter(|it| is_asked(&it.name)).map(copy).collect();
        begun.head.keyspaces = begun.keyspaces.iter().map(|it| it.keyspace.name.clone()).collect();
        self.check_quorums(&begun.keyspaces)?;
        if incremental {
            let backups = self.catalogue().await?;
            let ours = backups.values().filter(|head| head.cluster_id == *cluster_id);
            begun.head.base = last(ours).unwrap_or_default().to_owned();
        }
        self.store(file, &begun).await?;
        Ok(begun)
    }

    /// A wish for each partition of each keyspace.
    async fn wishes(&self, begun: &Manifest) -> Result<Vec<PartWish>, String> {
        let name = &begun.head.base;
        let mut base = Manifest::default();
        if !name.is_empty() {
            base = self.read(&self.files(name).await?, name_of(name, MANIFEST)).await?;
        }
        let mut wishes = Vec::new();
        let keys = self.attached.backups.keys().await?.mark();
        for KeyspaceCopy { keyspace, restored, lacks } in &begun.keyspaces {
            // One that was made anew under its old name begins with nothing. Rows that were
            // restored since have stamps from before the base.
            let is_same =
                |it: &KeyspaceCopy| (it.keyspace.id, it.restored) == (keyspace.id, *restored);
            let adds = lacks.is_none() && base.keyspaces.iter().any(is_same);
            let bases = base.parts.iter().filter(|part| adds && part.keyspace == keyspace.name);
            let mut bases: BTreeMap<u16, &Part> = bases.map(|it| (it.partition, it)).collect();
            for partition in partition_ids(self.attached.topology.load().ring.partitions()) {
                wishes.push(PartWish {
                    backup: begun.head.name.clone(),
                    keyspace: keyspace.name.clone(),
                    place: (keyspace.id, partition),
                    base: bases.remove(&partition.0).cloned(),
                    keys: keys.clone(),
                });
            }
        }
        Ok(wishes)
    }

    /// Has an owner write a partition, unless one has done so before the backup was broken off.
    /// `None` if the keyspace was dropped.
    async fn write_part(&self, files: &Files, wish: PartWish) -> Result<Option<Part>, String> {
        let (id, PartitionId(partition)) = wish.place;
        let heard = self.attached.groups.gateway.system();
        // It was dropped, or this node has not heard of it yet.
        let is_unknown = heard.is_some_and(|state| state.keyspace(id).is_none());
        if is_unknown && self.is_dropped(id).await? {
            return Ok(None);
        }
        let which = format!("partition {partition} of {:?}", wish.keyspace);
        let file = name_of(&wish.backup, &part_file(&wish.keyspace, partition));
        let before = self.read::<Part>(files, file).await.ok();
        let reaches = wish.base.as_ref().map(|base| base.through);
        let before = before.filter(|part| {
            let is_there = holders(files, &self.members(), (&wish.backup, part)).is_ok();
            // Another node may have written it to add to another backup.
            is_there && part.since <= reaches
        });
        let written = match before {
            Some(part) => Ok(part),
            None => self.have_done(&Crew::Owners(wish.place), &Work::Write(wish)).await,
        };
        if written.is_err() && self.is_dropped(id).await? {
            return Ok(None);
        }
        let part = written.map_err(|why| format!("{which}: {why}"))?;
        self.note(&part);
        Ok(Some(part))
    }

    async fn is_dropped(&self, keyspace: KeyspaceId) -> Result<bool, String> {
        Ok(self.attached.backups.decided().await?.keyspace(keyspace).is_none())
    }

    async fn verify(&self, name: &str) -> Result<(), String> {
        // Else it would hang on who is asked whether a part can be read.
        self.compare_keys().await?;
        let (manifests, files) = self.open(name).await?;
        self.work_through((&manifests, &files), &manifests[0].keyspaces, None).await
    }

    /// The manifest goes first: what is left is no backup, and can be deleted as well.
    async fn delete(&self, name: &str) -> Result<(), String> {
        let backups = self.catalogue().await?;
        if let Some(other) = backups.values().find(|it| it.base == name) {
            return Err(format!("{0:?} builds on {name:?}; delete {0:?} first", other.name));
        }
        let files = self.files(name).await?;
        if files.is_empty() {
            return Err(format!("{} has no backup {name:?}", self.place));
        }
        let mut names: Vec<String> = files.into_keys().collect();
        names.sort_by_key(|file| (!file.ends_with(MANIFEST), file.ends_with(BEGUN)));
        self.everywhere::<()>(FileWork::Remove { names }).await.map(drop)
    }
}

fn unfinished(reason: String) -> RequestError {
    RequestError::Unfinished { reason }
}

fn show_asked(keyspaces: &BTreeSet<String>) -> String {
    match keyspaces.is_empty() {
        true => "all keyspaces".to_owned(),
        false => keyspaces.iter().map(String::as_str).collect::<Vec<_>>().join(", "),
    }
}

/// Checks the name of a backup, which is that of a folder.
fn check_name(name: &str) -> Result<(), RequestError> {
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '_' | '-');
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(plain) {
        return Ok(());
    }
    let right = format!("use 1 to {NAME_BYTES_MAX} characters of a-z, 0-9, '_' and '-'");
    Err(RequestError::invalid("name", format!("{name:?} is no name of a backup; {right}")))
}
