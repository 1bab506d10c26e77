//! Conditions that keep a node from acknowledging writes, or from serving at all.
//!
//! A full disk stops writes until it has room again; a failed log stops them until the node is
//! started anew. A node serves nobody if it is no longer a member, if it may not be the node that
//! it takes itself for, or if its program is too old for the cluster's protocol.

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use parking_lot::Mutex;

use crate::protocol::message::Refusal;
use crate::types::NodeId;

/// Peers that are named as unsound.
const UNSOUND_MAX: usize = 16;

/// The room that the disk has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Room {
    Enough = 0,
    /// In the reserve alone: for what frees more than it takes, as deletes and drops do.
    ForDeletes = 1,
    None = 2,
}

/// Conditions of this node's storage, read on every write.
#[derive(Default)]
pub(crate) struct Health {
    /// A [`Room`].
    room: AtomicU8,
    failed: AtomicBool,
    rebuilding: AtomicBool,
    failure: Mutex<Option<String>>,
    barred: OnceLock<String>,
    notices: Mutex<Vec<String>>,
    /// Peers that sent what no node sends, and how often any did.
    unsound: Mutex<(BTreeSet<NodeId>, u64)>,
}

impl Health {
    /// Why a write cannot be taken, if so.
    pub(crate) fn check_writable(&self) -> Result<(), Refusal> {
        self.check_room(Room::Enough)
    }

    /// Why nothing can be taken that needs so much room, if so.
    pub(crate) fn check_room(&self, least: Room) -> Result<(), Refusal> {
        if self.failed.load(Ordering::Acquire) {
            Err(Refusal::LogFailed)
        } else if self.room.load(Ordering::Acquire) > least as u8 {
            Err(Refusal::DiskFull)
        } else {
            Ok(())
        }
    }

    /// Ends the node's promises: it acknowledges no write until it is started anew.
    pub(crate) fn fail(&self, cause: String) {
        if !self.failed.swap(true, Ordering::AcqRel) {
            tracing::error!(%cause, "no more writes are acknowledged as long as this process runs");
            *self.failure.lock() = Some(cause);
        }
    }

    /// Has the node serve nobody as long as this process runs. Nothing is broken, so this is no
    /// failure; its promises end as with one.
    pub(crate) fn bar(&self, reason: &str) {
        if self.barred.set(reason.to_owned()).is_ok() {
            self.failed.store(true, Ordering::Release);
            tracing::info!(%reason, "this node serves nobody from now on");
        }
    }

    /// Why the node serves nobody, if so.
    pub(crate) fn barred(&self) -> Option<&str> {
        self.barred.get().map(String::as_str)
    }

    /// Why the node's promises ended, if they did.
    pub(crate) fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    pub(crate) fn is_failed(&self) -> bool {
        self.failed.load(Ordering::Acquire)
    }

    pub(crate) fn set_room(&self, room: Room) {
        if self.room.swap(room as u8, Ordering::AcqRel) != room as u8 {
            match room {
                Room::Enough => tracing::info!("the disk has room again: writes are taken"),
                Room::ForDeletes => tracing::warn!("{DISK_FULL}"),
                Room::None => tracing::warn!("{DISK_FULL_FOR_ALL}"),
            }
        }
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        self.room.load(Ordering::Acquire) != Room::Enough as u8
    }

    /// Notes whether the node still refills after a loss, or for the first time.
    pub(crate) fn set_rebuilding(&self, rebuilding: bool) {
        self.rebuilding.store(rebuilding, Ordering::Release);
    }

    /// True while the node's answers must not count towards a quorum.
    pub(crate) fn is_rebuilding(&self) -> bool {
        self.rebuilding.load(Ordering::Acquire)
    }

    /// Keeps a lasting notice for the operator, such as a quarantined directory.
    pub(crate) fn notice(&self, text: String) {
        tracing::warn!(notice = %text);
        self.notices.lock().push(text);
    }

    /// Notes that a peer sent what no sound node sends, and that it was refused. Each peer is named
    /// once.
    pub(crate) fn note_unsound(&self, peer: NodeId, what: &str) {
        let mut unsound = self.unsound.lock();
        unsound.1 += 1;
        let is_news = unsound.0.len() < UNSOUND_MAX && unsound.0.insert(peer);
        drop(unsound);
        if is_news {
            self.notice(format!(
                "node {peer} sent {what} that no sound node sends, and was refused: look at its \
                 program and its memory"
            ));
        }
    }

    pub(crate) fn unsound_count(&self) -> u64 {
        self.unsound.lock().1
    }

    pub(crate) fn notices(&self) -> Vec<String> {
        self.notices.lock().clone()
    }

    /// The failure and the full disk, in words.
    pub(crate) fn faults(&self) -> Vec<String> {
        let mut warnings = Vec::from_iter(self.failure());
        if self.check_room(Room::ForDeletes) == Err(Refusal::DiskFull) {
            warnings.push(DISK_FULL_FOR_ALL.to_owned());
        } else if self.is_disk_full() {
            warnings.push(DISK_FULL.to_owned());
        }
        warnings
    }
}

const DISK_FULL: &str = "the disk is full: reads and deletes go on, writes are refused; \
                         delete keys or drop keyspaces";
const DISK_FULL_FOR_ALL: &str = "the disk is full: reads go on, writes and deletes are refused; \
                                 make room on the disk beside the data directory";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_passes_and_a_failure_does_not() {
        let health = Health::default();
        assert_eq!(health.check_writable(), Ok(()));
        for (room, deletable) in [(Room::ForDeletes, Ok(())), (Room::None, Err(Refusal::DiskFull))]
        {
            health.set_room(room);
            assert_eq!(health.check_writable(), Err(Refusal::DiskFull));
            assert_eq!(health.check_room(Room::ForDeletes), deletable);
        }
        health.set_room(Room::Enough);
        assert_eq!(health.check_writable(), Ok(()));
        health.fail("first".to_owned());
        health.fail("second".to_owned());
        assert_eq!(health.check_writable(), Err(Refusal::LogFailed));
        assert_eq!(health.failure().as_deref(), Some("first"));
    }

    #[test]
    fn who_is_barred_takes_no_write_and_has_not_failed() {
        let health = Health::default();
        health.bar("first");
        health.bar("second");
        assert_eq!(health.barred(), Some("first"));
        assert_eq!((health.failure(), health.check_writable()), (None, Err(Refusal::LogFailed)));
    }
}
