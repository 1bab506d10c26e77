//! The backups of a place: which there are, whether they can be read, which parts make a partition
//! whole, which go.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost_types::Timestamp;
use serde::de::DeserializeOwned;

use crate::backup::archive::{self, Archive};
use crate::backup::encryption::BackupKeys;
use crate::backup::manifest::{Manifest, Part, Piece, decode};
use crate::backup::piece::{name_of, rows_in};
use crate::backup::{Backup, BackupProgress};
use crate::types::{Key, Record};

/// The documents of a backup, by their names below its own. The first one is there from the
/// beginning, and the last one once the backup is complete.
pub(crate) const BEGUN: &str = "begun.json";
pub(crate) const USERS: &str = "users.json";
pub(crate) const MANIFEST: &str = "manifest.json";

/// The beginning of the names of backups that a schedule has made.
pub(crate) const SCHEDULED: &str = "scheduled-";

/// Backups by name. One that cannot be read has nothing but its problem.
pub(crate) type Catalogue = BTreeMap<String, Backup>;

/// Parts of one partition, with the names of their backups, in the order in which they are
/// restored: the first has all rows.
pub(crate) type Chain<'b> = Vec<(&'b str, &'b Part)>;

/// A place that holds backups, and the keys of their files.
#[derive(Clone)]
pub(crate) struct Repository {
    pub(crate) archive: Arc<dyn Archive>,
    pub(crate) keys: BackupKeys,
}

impl Repository {
    pub(crate) fn open(place: &str, keys: BackupKeys) -> Result<Repository, String> {
        Ok(Repository { archive: archive::open(place)?, keys })
    }

    /// The backups that lie there.
    pub(crate) fn survey(&self) -> Result<Catalogue, String> {
        let mut backups = Catalogue::new();
        // A manifest comes after what was begun, and takes its place.
        for file in self.archive.list("")? {
            if let Some((name, BEGUN | MANIFEST)) = file.split_once('/') {
                let unreadable =
                    |problem| Backup { name: name.to_owned(), problem, ..Backup::default() };
                let backup = self.read(&file).map(|manifest: Manifest| manifest.head);
                backups.insert(name.to_owned(), backup.unwrap_or_else(unreadable));
            }
        }
        Ok(backups)
    }

    pub(crate) fn read<T: DeserializeOwned>(&self, name: &str) -> Result<T, String> {
        decode(name, self.archive.get(name)?, &self.keys).map_err(|fault| fault.of(name))
    }

    /// Reads a file of rows.
    pub(crate) fn rows(&self, backup: &str, piece: &Piece) -> Result<Vec<(Key, Record)>, String> {
        let name = name_of(backup, &piece.file);
        let rows = rows_in(self.archive.get(&name)?, (&name, piece), &self.keys);
        rows.map_err(|fault| fault.of(&name))
    }

    /// Reads all rows of a part, and does nothing with them.
    pub(crate) fn check(&self, backup: &str, part: &Part) -> Result<(), String> {
        part.pieces.iter().try_for_each(|piece| self.rows(backup, piece).map(drop))
    }

    /// Reads all that a restoration of a backup would.
    pub(crate) fn verify(&self, name: &str) -> Result<BackupProgress, String> {
        let backups = self.survey()?;
        let (name, note) = find(&backups, name)?;
        let mut manifests = Vec::<Manifest>::new();
        for name in lineage(&backups, name)? {
            manifests.push(self.read(&name_of(&name, MANIFEST))?);
        }
        let name = name.to_owned();
        let mut told = BackupProgress { name, note, done: true, ..BackupProgress::default() };
        for keyspace in &manifests[0].head.keyspaces {
            for (backup, part) in chains(&manifests, keyspace)?.into_iter().flatten() {
                self.check(backup, part)?;
                told.rows += part.rows;
                told.bytes += part.bytes();
            }
        }
        Ok(told)
    }
}

/// A backup and those that it builds on, the newest first.
///
/// # Errors
/// Names one that is missing, cannot be read or was never completed.
pub(crate) fn lineage(backups: &Catalogue, name: &str) -> Result<Vec<String>, String> {
    let mut found = Vec::new();
    let mut next = Some(name);
    while let Some(name) = next {
        let backup = backups.get(name).ok_or_else(|| format!("there is no backup {name:?}"))?;
        if !backup.problem.is_empty() {
            return Err(backup.problem.clone());
        }
        if backup.ended_ms.is_none() {
            return Err(format!("the backup {name:?} was never completed"));
        }
        if found.len() == backups.len() {
            return Err(format!("the backup {name:?} builds on itself"));
        }
        found.push(name.to_owned());
        next = Some(&*backup.base).filter(|base| !base.is_empty());
    }
    Ok(found)
}

/// The last complete one of these backups.
pub(crate) fn last<'b>(heads: impl IntoIterator<Item = &'b Backup>) -> Option<&'b str> {
    let complete = heads.into_iter().filter(|head| head.ended_ms.is_some());
    complete.max_by_key(|head| head.begun_ms).map(|head| &*head.name)
}

/// The backup of this name. Without one the last complete backup that lies at a place, and a remark
/// about those that cannot be read.
pub(crate) fn find<'b>(backups: &'b Catalogue, name: &'b str) -> Result<(&'b str, String), String> {
    if !name.is_empty() {
        return Ok((name, String::new()));
    }
    let faults = backups.values().map(|backup| &*backup.problem).filter(|it| !it.is_empty());
    let faults = faults.collect::<Vec<_>>().join("; ");
    match (last(backups.values()), faults.is_empty()) {
        (Some(name), true) => Ok((name, faults)),
        (Some(name), false) => Ok((name, format!("skipped what cannot be read: {faults}"))),
        (None, true) => Err("there is no complete backup".to_owned()),
        (None, false) => Err(format!("there is no complete backup that can be read: {faults}")),
    }
}

/// The chains of all partitions of a keyspace, by the manifests of a [`lineage`].
///
/// # Errors
/// Names a partition of which rows are missing.
pub(crate) fn chains<'b>(
    lineage: &'b [Manifest],
    keyspace: &str,
) -> Result<Vec<Chain<'b>>, String> {
    let mut chains: BTreeMap<u16, Chain<'b>> = BTreeMap::new();
    for backup in lineage {
        for part in backup.parts.iter().filter(|part| part.keyspace == keyspace) {
            let chain = chains.entry(part.partition).or_default();
            // What is older than a full part is not needed.
            if chain.last().is_none_or(|(_, later)| later.since.is_some()) {
                chain.push((&*backup.head.name, part));
            }
        }
    }
    for (partition, chain) in &mut chains {
        chain.reverse();
        let begins = chain.first().is_some_and(|(_, part)| part.since.is_none());
        let follow = chain.windows(2).all(|pair| pair[1].1.since <= Some(pair[0].1.through));
        if !(begins && follow) {
            return Err(format!("rows of partition {partition} of {keyspace:?} are missing"));
        }
    }
    Ok(chains.into_values().collect())
}

/// Scheduled backups of a cluster that go: all but the last few, and those that others need. They
/// are in an order in which none is left that builds on one that is gone.
pub(crate) fn surplus(backups: &Catalogue, cluster_id: &str, keep: usize) -> Vec<String> {
    let heads = || backups.values().rev().filter(|backup| backup.problem.is_empty());
    let is_ours =
        |head: &&Backup| head.cluster_id == cluster_id && head.name.starts_with(SCHEDULED);
    // Their names are in the order of their times.
    let scheduled = || heads().filter(is_ours);
    let kept = scheduled().filter(|head| head.ended_ms.is_some()).take(keep);
    let others = heads().filter(|head| !is_ours(head));
    let mut needed: BTreeSet<&str> = kept.chain(others).map(|head| &*head.name).collect();
    loop {
        let builds = heads().filter(|head| needed.contains(&*head.name));
        let bases: BTreeSet<&str> = builds.map(|head| &*head.base).collect();
        if bases.is_subset(&needed) {
            break;
        }
        needed.extend(bases);
    }
    // One that cannot be read, maybe only now, may build on any from before it.
    let oldest = needed.iter().copied().find(|name| name.starts_with(SCHEDULED));
    let is_unclear = |backup: &Backup| {
        let is_late = oldest.is_some_and(|oldest| &*backup.name >= oldest);
        !backup.problem.is_empty() && backup.name.starts_with(SCHEDULED) && is_late
    };
    if backups.values().any(is_unclear) {
        return Vec::new();
    }
    let gone = scheduled().filter(|head| !needed.contains(&*head.name));
    gone.map(|head| head.name.clone()).collect()
}

/// The name of a backup that began then, or was due: `20261223t005403z`.
pub(crate) fn name_at(unix_ms: u64) -> String {
    let seconds = i64::try_from(unix_ms / 1000).unwrap_or(i64::MAX);
    let text = Timestamp { seconds, nanos: 0 }.to_string();
    text.to_lowercase().replace(['-', ':'], "")
}

impl BackupProgress {
    pub(crate) fn add_note(&mut self, note: &str) {
        let separator = if self.note.is_empty() { "" } else { "; " };
        self.note = format!("{}{separator}{note}", self.note);
    }
}

impl Part {
    pub(crate) fn bytes(&self) -> u64 {
        self.pieces.iter().map(|piece| piece.bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Backups by name and base; those without an end were never completed.
    fn heads(all: &[(&str, Option<&str>, u64)]) -> Catalogue {
        let head = |(name, base, ended_ms): &(&str, Option<&str>, u64)| Backup {
            name: (*name).to_owned(),
            cluster_id: "1".to_owned(),
            begun_ms: 1,
            ended_ms: Some(*ended_ms).filter(|ended_ms| *ended_ms > 0),
            base: base.unwrap_or_default().to_owned(),
            ..Backup::default()
        };
        all.iter().map(|it| (it.0.to_owned(), head(it))).collect()
    }

    fn unreadable(name: &str, problem: &str) -> (String, Backup) {
        let name = name.to_owned();
        let problem = problem.to_owned();
        (name.clone(), Backup { name, problem, ..Backup::default() })
    }

    #[test]
    fn a_name_tells_the_moment() {
        assert_eq!(name_at(1_798_246_443_999), "20261226t005403z");
    }

    #[test]
    fn a_backup_needs_all_that_it_builds_on() {
        let mut all = heads(&[
            ("a", None, 1),
            ("b", Some("a"), 2),
            ("c", Some("b"), 3),
            ("d", Some("c"), 0),
            ("e", Some("gone"), 5),
            ("f", Some("f"), 6),
            ("g", Some("damaged"), 7),
        ]);
        all.extend([unreadable("damaged", "it is damaged")]);
        assert_eq!(lineage(&all, "c").unwrap(), ["c", "b", "a"]);
        for (name, told) in [
            ("d", "\"d\" was never completed"),
            ("e", "there is no backup \"gone\""),
            ("f", "builds on itself"),
            ("g", "it is damaged"),
            // As a file says that calls its backup nothing.
            ("", "there is no backup \"\""),
        ] {
            let error = lineage(&all, name).unwrap_err();
            assert!(error.contains(told), "{name}: {error}");
        }
    }

    #[test]
    fn the_last_one_is_complete_and_damaged_ones_are_skipped_with_a_remark() {
        let mut all = heads(&[("a", None, 1), ("b", None, 0)]);
        assert_eq!(find(&all, ""), Ok(("a", String::new())));
        all.extend([unreadable("c", "c is damaged")]);
        let told = "skipped what cannot be read: c is damaged";
        assert_eq!(find(&all, ""), Ok(("a", told.to_owned())));
        all.remove("a");
        assert!(find(&all, "").unwrap_err().ends_with("that can be read: c is damaged"));
    }

    #[test]
    fn a_partition_is_restored_from_its_last_full_part_on() {
        let part = |partition, since, through| Part {
            keyspace: "orders".to_owned(),
            partition,
            since,
            through,
            ..Part::default()
        };
        let backup = |name: &str, parts| Manifest {
            head: Backup { name: name.to_owned(), ..Backup::default() },
            parts,
            ..Manifest::default()
        };
        let mut lineage = vec![
            backup("c", vec![part(1, Some(19), 30), part(2, Some(20), 30)]),
            backup("b", vec![part(1, Some(10), 20), part(2, None, 20)]),
            backup("a", vec![part(1, None, 10), part(2, None, 10)]),
        ];
        let names = |lineage: &[Manifest]| -> Result<Vec<String>, String> {
            let chains = chains(lineage, "orders")?;
            let name = |chain: &Chain<'_>| chain.iter().map(|(name, _)| *name).collect();
            Ok(chains.iter().map(name).collect())
        };
        assert_eq!(names(&lineage), Ok(vec!["abc".to_owned(), "bc".to_owned()]));
        lineage.remove(1);
        let missing = "rows of partition 1 of \"orders\" are missing".to_owned();
        assert_eq!(names(&lineage), Err(missing.clone()));
        lineage.pop();
        assert_eq!(names(&lineage), Err(missing));
    }

    #[test]
    fn what_is_kept_takes_along_what_it_builds_on() {
        let all = heads(&[
            ("mine", Some("scheduled-1"), 1),
            ("scheduled-1", None, 1),
            ("scheduled-2", None, 2),
            ("scheduled-3", None, 3),
            ("scheduled-4", Some("scheduled-3"), 4),
            ("scheduled-5", None, 0),
            ("scheduled-6", Some("scheduled-4"), 6),
        ]);
        assert_eq!(surplus(&all, "1", 1), ["scheduled-5", "scheduled-2"]);
        assert_eq!(surplus(&all, "1", 4), ["scheduled-5"]);
        assert!(surplus(&all, "2", 1).is_empty(), "they are another cluster's");
        let mut chain = heads(&[
            ("scheduled-1", None, 1),
            ("scheduled-2", Some("scheduled-1"), 2),
            ("scheduled-3", None, 3),
        ]);
        assert_eq!(surplus(&chain, "1", 1), ["scheduled-2", "scheduled-1"]);
        chain.extend([unreadable("scheduled-0", "it is damaged")]);
        assert_eq!(surplus(&chain, "1", 1), ["scheduled-2", "scheduled-1"]);
        chain.extend([unreadable("scheduled-4", "the disk did not answer")]);
        assert!(surplus(&chain, "1", 1).is_empty(), "it may build on any of them");
    }
}
