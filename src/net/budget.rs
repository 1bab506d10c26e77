//! Bytes that others make this node hold: requests that have not come whole, answers that nobody
//! has read, messages that came too early. They share one budget; beyond it they are refused.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// Messages up to this size may use a quarter more than the budget: so they pass while large ones
/// are refused, and a write that was done can say so.
const SMALL_BYTES: usize = 16 << 10;

/// The bytes that may be held at once.
#[derive(Debug)]
pub(crate) struct ByteBudget {
    /// The bytes that large messages may take together.
    pub(crate) bytes_max: usize,
    used: AtomicUsize,
    refused: AtomicU64,
}

/// Bytes that one message takes of a budget; dropping it gives them back.
#[derive(Debug)]
pub(crate) struct ByteShare {
    budget: Arc<ByteBudget>,
    bytes: usize,
}

impl ByteBudget {
    pub(crate) fn new(bytes_max: usize) -> Arc<ByteBudget> {
        Arc::new(ByteBudget { bytes_max, used: AtomicUsize::new(0), refused: AtomicU64::new(0) })
    }

    pub(crate) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// Messages refused since the start.
    pub(crate) fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    pub(crate) fn share(self: &Arc<Self>) -> ByteShare {
        ByteShare { budget: Arc::clone(self), bytes: 0 }
    }

    /// Whether a message of that size fits besides what is in use; counts it as refused if not.
    pub(crate) fn admits(&self, bytes: usize) -> bool {
        self.fits(self.used().saturating_add(bytes), bytes)
    }

    fn fits(&self, used: usize, message_bytes: usize) -> bool {
        let extra = if message_bytes <= SMALL_BYTES { self.bytes_max / 4 } else { 0 };
        let fits = used <= self.bytes_max.saturating_add(extra);
        if !fits {
            self.refused.fetch_add(1, Ordering::Relaxed);
        }
        fits
    }
}

impl ByteShare {
    /// Takes more bytes, if they fit.
    pub(crate) fn grow(&mut self, bytes: usize) -> bool {
        self.take(bytes);
        let fits = self.budget.fits(self.budget.used(), self.bytes);
        if !fits {
            self.give_back(bytes);
        }
        fits
    }

    /// Takes more bytes, whether they fit or not.
    pub(crate) fn take(&mut self, bytes: usize) {
        self.budget.used.fetch_add(bytes, Ordering::Relaxed);
        self.bytes += bytes;
    }

    pub(crate) fn clear(&mut self) {
        self.give_back(self.bytes);
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Gives back some of the bytes that it has taken.
    pub(crate) fn give_back(&mut self, bytes: usize) {
        self.budget.used.fetch_sub(bytes, Ordering::Relaxed);
        self.bytes -= bytes;
    }
}

impl Drop for ByteShare {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_messages_pass_while_large_ones_are_refused() {
        let budget = ByteBudget::new(100 * SMALL_BYTES);
        let mut large = budget.share();
        let mut small = budget.share();
        assert!(large.grow(100 * SMALL_BYTES));
        assert!(!large.grow(1) && !budget.admits(SMALL_BYTES + 1));
        assert!(small.grow(SMALL_BYTES) && budget.admits(SMALL_BYTES));
        assert_eq!((budget.used(), budget.refused()), (101 * SMALL_BYTES, 2));
        let mut more: Vec<ByteShare> = (0..24).map(|_| budget.share()).collect();
        assert!(more.iter_mut().all(|share| share.grow(SMALL_BYTES)));
        assert!(!budget.share().grow(SMALL_BYTES), "there is an end to it for all");
        drop((large, small, more));
        assert_eq!(budget.used(), 0);
    }
}
