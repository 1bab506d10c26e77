//! The event trace of a run. It is normally hashed, and optionally printed.
//!
//! Two runs of the same seed must have the same hash. A difference means that the code under
//! simulation is not deterministic.

use std::fmt::{self, Write};

use coterie_core::types::Moment;
use parking_lot::Mutex;

/// The event trace of one simulation run, which keeps a hash of all events and counts them.
pub struct Trace {
    print_events: bool,
    hashes_events: bool,
    state: Mutex<TraceState>,
}

struct TraceState {
    hash: FnvHasher,
    counts: TraceCounts,
}

/// Event counts of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TraceCounts {
    /// The number of trace lines.
    pub steps: u64,
    /// The number of messages that nodes sent.
    pub messages: u64,
    /// The number of injected faults.
    pub faults: u64,
    /// The number of client operations that completed.
    pub responses: u64,
}

impl Trace {
    /// Creates an empty trace. If `print_events` is set, each event is also printed.
    pub fn new(print_events: bool) -> Self {
        let state = TraceState { hash: FnvHasher::default(), counts: TraceCounts::default() };
        Trace { print_events, hashes_events: true, state: Mutex::new(state) }
    }

    /// Creates a trace that only counts events, for runs in which formatting them is too slow.
    pub fn counts_only() -> Self {
        Trace { hashes_events: false, ..Trace::new(false) }
    }

    /// Records an event.
    pub fn record(&self, now: Moment, line: fmt::Arguments<'_>) {
        self.record_counted(now, line, |_| ());
    }

    /// Records an event, and calls the given closure to update the event counts.
    pub fn record_counted(
        &self,
        now: Moment,
        line: fmt::Arguments<'_>,
        update_counts: impl FnOnce(&mut TraceCounts),
    ) {
        let mut state = self.state.lock();
        state.counts.steps += 1;
        update_counts(&mut state.counts);
        if self.hashes_events {
            writeln!(state.hash, "{} {line}", now.0).expect("hashing never fails");
        }
        if self.print_events {
            println!("{:>10.3} {line}", now.0 as f64 / 1e6);
        }
    }

    /// Returns the hash of all events so far.
    pub fn hash(&self) -> u64 {
        self.state.lock().hash.0
    }

    /// Returns the event counts so far.
    pub fn counts(&self) -> TraceCounts {
        self.state.lock().counts
    }
}

/// An FNV-1a hash of the trace text.
struct FnvHasher(u64);

impl Default for FnvHasher {
    fn default() -> Self {
        FnvHasher(0xcbf2_9ce4_8422_2325)
    }
}

impl Write for FnvHasher {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for byte in text.bytes() {
            self.0 = (self.0 ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_hash_depends_on_event_order_and_time() {
        let hash = |lines: &[(u64, &str)]| {
            let trace = Trace::new(false);
            lines.iter().for_each(|(at, line)| trace.record(Moment(*at), format_args!("{line}")));
            trace.hash()
        };
        assert_eq!(hash(&[(1, "a"), (2, "b")]), hash(&[(1, "a"), (2, "b")]));
        assert_ne!(hash(&[(1, "a"), (2, "b")]), hash(&[(2, "b"), (1, "a")]));
        assert_ne!(hash(&[(1, "a")]), hash(&[(2, "a")]));
    }
}
