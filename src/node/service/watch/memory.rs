//! Bounds the memory that all watches of a node use for pages of changes.
//!
//! A consumer can stall at any await point of its watch, so a watch never owns a page or a
//! reservation there. Reads run in their own tasks, and leave their pages in a cache that evicts the
//! oldest page. A watch whose page was evicted reads it again.
//!
//! Cached pages may use half of `--max-pending-bytes` (12 to 64 MiB), reads as much as that setting
//! (40 to 256 MiB), and recently delivered versions half of it. A poller's page in flight is not
//! reserved, because the long polls of a few idle shards would hold all the memory for reads.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use coterie_core::load::shares::UserId;
use coterie_core::types::NodeId;
use coterie_net::budget::ByteBudget;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::context::memory::MemoryBudget;
use crate::context::workers::Workers;

/// The memory of a cached page in addition to its rows.
const PAGE_OVERHEAD_BYTES: usize = 512;

/// A result that can be cached.
pub(super) trait Page: Send + Sync + 'static {
    /// Returns the estimated size of the rows.
    fn size_bytes(&self) -> usize;
}

impl<T: Page, E: Send + Sync + 'static> Page for Result<T, E> {
    fn size_bytes(&self) -> usize {
        self.as_ref().map_or(0, T::size_bytes)
    }
}

/// A class of reads that may use half of the memory for reads, so that neither one user nor one
/// unresponsive node blocks all others.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ReadClass {
    pub(super) user: UserId,
    /// The node that serves the read, if it is known in advance.
    pub(super) node: Option<NodeId>,
}

/// A read that is queued or in flight. Dropping it cancels the read.
pub(super) type PendingRead<T> = oneshot::Receiver<Cached<T>>;

/// The memory that a node's watches share.
pub(super) struct WatchMemory {
    pub(super) workers: Arc<Workers>,
    /// The budget for the versions that watches in quorum keyspaces have recently delivered.
    pub(super) versions: Arc<ByteBudget>,
    cache: Mutex<PageCache>,
    max_cache_bytes: usize,
    /// The memory for the pages that reads may return.
    reads: Arc<ByteBudget>,
    classes: Mutex<BTreeMap<ReadClass, Weak<ByteBudget>>>,
}

#[derive(Default)]
struct PageCache {
    /// The pages and their sizes, oldest first.
    pages: BTreeMap<u64, (Arc<dyn Page>, usize)>,
    bytes: usize,
    next_id: u64,
}

/// A handle to a page that may have been evicted. Dropping it frees the page.
pub(super) struct Cached<T> {
    id: u64,
    page: Weak<T>,
    memory: Arc<WatchMemory>,
}

impl WatchMemory {
    pub(super) fn new(budget: &MemoryBudget, workers: &Arc<Workers>) -> Arc<WatchMemory> {
        Arc::new(WatchMemory {
            workers: Arc::clone(workers),
            versions: ByteBudget::new(budget.watch_events.max_bytes / 2),
            cache: Mutex::default(),
            max_cache_bytes: budget.watch_cache_bytes,
            reads: Arc::clone(&budget.watch_reads),
            classes: Mutex::default(),
        })
    }

    /// Adds a page of any size to the cache, and evicts older pages as needed.
    pub(super) fn insert<T: Page>(self: &Arc<Self>, page: T) -> Cached<T> {
        let bytes = page.size_bytes() + PAGE_OVERHEAD_BYTES;
        let page = Arc::new(page);
        let weak = Arc::downgrade(&page);
        let page: Arc<dyn Page> = page;
        let mut cache = self.cache.lock();
        cache.bytes += bytes;
        while cache.bytes > self.max_cache_bytes {
            let Some((_, (_, evicted_bytes))) = cache.pages.pop_first() else { break };
            cache.bytes -= evicted_bytes;
        }
        let id = cache.next_id;
        cache.next_id += 1;
        cache.pages.insert(id, (page, bytes));
        Cached { id, page: weak, memory: Arc::clone(self) }
    }

    /// Calls `start` once `max_bytes` are reserved for its result, and caches that result.
    pub(super) fn read<T: Page>(
        self: &Arc<Self>,
        class: ReadClass,
        max_bytes: usize,
        start: impl FnOnce() -> BoxFuture<'static, T> + Send + 'static,
    ) -> PendingRead<T> {
        let (mut sender, receiver) = oneshot::channel();
        let memory = Arc::clone(self);
        let share = self.share_of(class);
        let read = async move {
            let in_class = share.reserve(max_bytes).await;
            let _reserved = memory.reads.reserve(in_class.bytes()).await;
            let page = start().await;
            memory.insert(page)
        };
        self.workers.tasks.spawn_until_stop(async move {
            let page = tokio::select! { biased;
                () = sender.closed() => return,
                page = read => page,
            };
            // Sending fails only if the watch has just been closed.
            let _ = sender.send(page);
        });
        receiver
    }

    fn share_of(&self, class: ReadClass) -> Arc<ByteBudget> {
        let mut classes = self.classes.lock();
        if let Some(share) = classes.get(&class).and_then(Weak::upgrade) {
            return share;
        }
        classes.retain(|_, share| share.strong_count() > 0);
        let share = ByteBudget::new(self.reads.max_bytes / 2);
        classes.insert(class, Arc::downgrade(&share));
        share
    }
}

impl<T> Cached<T> {
    /// Returns the page unless it was evicted. It must not be held across an await point.
    pub(super) fn get(&self) -> Option<Arc<T>> {
        self.page.upgrade()
    }

    /// Removes the page from the cache, and returns it unless it was evicted.
    pub(super) fn take(self) -> Option<T> {
        let page = self.get()?;
        drop(self);
        Arc::into_inner(page)
    }
}

impl<T> Drop for Cached<T> {
    fn drop(&mut self) {
        let mut cache = self.memory.cache.lock();
        if let Some((_, bytes)) = cache.pages.remove(&self.id) {
            cache.bytes -= bytes;
        }
    }
}

/// Waits for `read`, or forever if there is none. Returns `None` if the node is stopping.
pub(super) async fn wait_for_read<T>(read: Option<&mut PendingRead<T>>) -> Option<Cached<T>> {
    match read {
        Some(read) => read.await.ok(),
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures_util::FutureExt;

    use super::*;

    impl Page for usize {
        fn size_bytes(&self) -> usize {
            *self
        }
    }

    #[tokio::test]
    async fn stalled_watches_and_nodes_do_not_block_reads_or_keep_pages() {
        let memory = WatchMemory::new(&MemoryBudget::new(0), &Workers::standalone());
        let bytes = memory.max_cache_bytes;
        let class = |node| ReadClass { user: UserId::ANONYMOUS, node: Some(NodeId(node)) };
        let hang = |()| memory.read(class(1), bytes, || pending::<usize>().boxed());
        let _hung = [(); 8].map(hang);
        let read = |()| memory.read(class(2), bytes, move || ready(bytes).boxed());
        let stalled = [(); 8].map(read);
        assert_eq!(read(()).await.unwrap().take(), Some(bytes));
        assert_eq!(memory.cache.lock().bytes, 0);
        for evicted in stalled {
            assert_eq!(evicted.await.unwrap().take(), None);
        }
    }
}
