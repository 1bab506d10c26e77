//! The progress of long work: its bytes, its rate and its time left, made from samples.

use std::collections::{BTreeMap, VecDeque};

use crate::overview::load::push;
use crate::proto::v1::Work;
use crate::types::Moment;

/// Samples over which the pace is averaged: a minute.
const SAMPLES_MAX: usize = 31;

/// The state of one kind of work at one moment. Work that rests has nothing left.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reading {
    pub(crate) kind: &'static str,
    /// The member that does it; empty where the whole cluster does.
    pub(crate) node: String,
    pub(crate) name: String,
    pub(crate) unit: &'static str,
    pub(crate) left: u64,
    /// All steps, where the work knows them; else 0, and they are those that were seen to be left.
    pub(crate) total: u64,
    /// A counter of its bytes, which may have counted earlier work, too.
    pub(crate) bytes: u64,
}

#[derive(Default)]
struct Track {
    /// The counter of bytes before the work began.
    bytes_before: u64,
    done: u64,
    left: u64,
    /// The moment, the steps done and the bytes of each sample.
    samples: VecDeque<(Moment, u64, u64)>,
}

/// Follows the work of one node.
#[derive(Default)]
pub(crate) struct Tracker {
    tracks: BTreeMap<(&'static str, String), Track>,
    /// The work that was under way at the last sample.
    pub(crate) work: Vec<Work>,
}

impl Tracker {
    pub(crate) fn note(&mut self, now: Moment, readings: Vec<Reading>) {
        let mut before = std::mem::take(&mut self.tracks);
        self.work.clear();
        for reading in readings {
            let key = (reading.kind, reading.name.clone());
            let mut track = before.remove(&key).unwrap_or_default();
            match reading.left {
                0 => track = Track { bytes_before: reading.bytes, ..Track::default() },
                _ => self.work.push(track.advance(now, reading)),
            }
            self.tracks.insert(key, track);
        }
    }
}

impl Track {
    fn advance(&mut self, now: Moment, reading: Reading) -> Work {
        let Reading { kind, node, name, unit, left, total, bytes } = reading;
        self.done = match total {
            0 => self.done + self.left.saturating_sub(left),
            total => total.saturating_sub(left),
        };
        self.left = left;
        let done = self.done;
        let bytes = bytes.saturating_sub(self.bytes_before);
        push(&mut self.samples, (now, done, bytes), SAMPLES_MAX);
        let (then, done_then, bytes_then) = self.samples[0];
        let span_ms = now.since(then).as_millis() as u64;
        let bytes_in_span = bytes.saturating_sub(bytes_then).saturating_mul(1000);
        Work {
            kind: kind.to_owned(),
            node,
            name,
            done,
            total: done + left,
            unit: unit.to_owned(),
            bytes,
            bytes_per_second: bytes_in_span.checked_div(span_ms).unwrap_or(0),
            left_ms: left.saturating_mul(span_ms).checked_div(done.saturating_sub(done_then)),
        }
    }
}

impl Work {
    /// Estimates a transfer's time left by its bytes, as long as some are to come. Partitions
    /// arrive in waves, so their count says nothing for minutes.
    pub(super) fn estimate_transfer(&mut self, partition_bytes: f64) {
        let bytes_left = self.total as f64 * partition_bytes - self.bytes as f64;
        if self.kind == "transfer" && bytes_left > 0.0 && self.bytes_per_second > 0 {
            self.left_ms = Some((1000.0 * bytes_left / self.bytes_per_second as f64) as u64);
        }
    }
}

/// The work of all members. All of them tell of the whole cluster's work, each with its own bytes.
pub(super) fn merged<'w>(all: impl Iterator<Item = &'w Work>) -> Vec<Work> {
    let mut merged = BTreeMap::<_, Work>::new();
    for work in all {
        let sum = merged.entry((&work.kind, &work.node, &work.name)).or_default();
        let bytes = sum.bytes.saturating_add(work.bytes);
        let bytes_per_second = sum.bytes_per_second.saturating_add(work.bytes_per_second);
        // The member that has seen most of it.
        let steps = if work.total > sum.total { work.clone() } else { sum.clone() };
        *sum = Work { bytes, bytes_per_second, ..steps };
    }
    merged.into_values().collect()
}
