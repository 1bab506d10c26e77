//! Tracks attempted and acknowledged writes, to decide which values a read may return.
//!
//! Each key has a single writer with one write in flight. A read must therefore return the last
//! acknowledged write or a later attempt. Once a value has been read, older values are no longer
//! allowed.

use std::collections::BTreeMap;

use crate::rng::SimRng;

/// How many of a key's most recent acknowledged writes are kept in its history, along with all
/// later attempts. Two are kept, so that the older one remains if `undo_last_ack` retracts the
/// newer one.
const RETAINED_ACKS: usize = 2;
/// Maximum number of violations to print.
const MAX_VIOLATIONS_SHOWN: usize = 10;

/// An attempted write or delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// The attempt's sequence number among all attempts of its writer.
    pub number: u64,
    /// The size of the value, or `None` for a delete.
    pub bytes: Option<usize>,
    /// Whether the write was acknowledged or has been returned by a read. In either case it must
    /// not be lost.
    pub acknowledged: bool,
}

impl Attempt {
    /// Returns the value that this attempt writes to `key`, or `None` for a delete. The value is
    /// the attempt's sequence number, followed by pseudorandom bytes derived from that number and
    /// the key.
    pub fn value(&self, key: &str) -> Option<Vec<u8>> {
        let bytes = self.bytes?;
        let mut rng = SimRng::new(self.number).fork(key);
        let mut value = self.number.to_be_bytes().to_vec();
        while value.len() < bytes {
            value.extend_from_slice(&rng.next().to_be_bytes());
        }
        value.truncate(bytes.max(NUMBER_BYTES));
        Some(value)
    }
}

const NUMBER_BYTES: usize = 8;

/// A record of one writer's attempted and acknowledged writes, by key. It determines which values a
/// later read may return.
#[derive(Clone, Default)]
pub struct Ledger {
    keys: BTreeMap<String, Vec<Attempt>>,
    next_number: u64,
    last_acknowledged: Option<(String, u64)>,
}

impl Ledger {
    /// Records a write of `bytes` bytes to `key`, or a delete if `bytes` is `None`. Call this
    /// before sending the request.
    pub fn record_attempt(&mut self, key: &str, bytes: Option<usize>) -> Attempt {
        self.next_number += 1;
        let attempt = Attempt { number: self.next_number, bytes, acknowledged: false };
        self.keys.entry(key.to_owned()).or_default().push(attempt);
        attempt
    }

    /// Marks the write with sequence number `number` as one that must not be lost, because it was
    /// acknowledged or returned by a read.
    pub fn acknowledge(&mut self, key: &str, number: u64) {
        let attempts = self.keys.get_mut(key).expect("a known key");
        let found = attempts.iter_mut().find(|attempt| attempt.number == number);
        found.expect("an attempt").acknowledged = true;
        let acknowledged = attempts.iter().enumerate().filter(|(_, attempt)| attempt.acknowledged);
        let kept_from = acknowledged.rev().nth(RETAINED_ACKS - 1).map_or(0, |(index, _)| index);
        attempts.drain(..kept_from);
        self.last_acknowledged = Some((key.to_owned(), number));
    }

    /// Marks the most recently acknowledged write as unacknowledged again. This is used when the
    /// node has reported that it may have lost its last commit.
    pub fn undo_last_ack(&mut self) {
        if let Some((key, number)) = self.last_acknowledged.take()
            && let Some(attempts) = self.keys.get_mut(&key)
        {
            let found = attempts.iter_mut().find(|attempt| attempt.number == number);
            found.expect("the last attempt is kept").acknowledged = false;
        }
    }

    /// Returns every key that has been attempted.
    pub fn keys(&self) -> impl Iterator<Item = &String> {
        self.keys.keys()
    }

    /// Checks the result of a read against the writes to `key`. If the value is allowed, it becomes
    /// the oldest value that later reads may return.
    ///
    /// # Errors
    ///
    /// Returns a description of the violation if the value is not allowed.
    pub fn check_read(&mut self, key: &str, read: Option<&[u8]>) -> Result<(), String> {
        let attempts = &self.keys[key];
        let last_ack = attempts.iter().rposition(|attempt| attempt.acknowledged);
        let allowed = &attempts[last_ack.unwrap_or(0)..];
        if last_ack.is_none() && read.is_none() {
            return Ok(());
        }
        // A read that finds no value can match several deletes. Assume that it saw the oldest one.
        // Assuming a later one would wrongly rule out a put that was attempted between the two
        // deletes and may still take effect.
        let matches = |attempt: &&Attempt| attempt.value(key).as_deref() == read;
        if let Some(found) = allowed.iter().find(matches) {
            let number = found.number;
            if Some(number) != last_ack.map(|index| attempts[index].number) {
                self.acknowledge(key, number);
            }
            return Ok(());
        }
        Err(format!("{key} has {}, expected one of {allowed:?}", describe_read_value(read)))
    }

    /// Returns the number of acknowledged writes that are still kept in the history.
    pub fn acknowledged_count(&self) -> usize {
        self.keys.values().flatten().filter(|attempt| attempt.acknowledged).count()
    }
}

fn describe_read_value(read: Option<&[u8]>) -> String {
    let Some(read) = read else { return "no value".to_owned() };
    match read.first_chunk::<NUMBER_BYTES>() {
        Some(number) => {
            format!("{} bytes from attempt {}", read.len(), u64::from_be_bytes(*number))
        }
        None => format!("{read:02x?}"),
    }
}

/// Panics with `context` and the violations, if there are any.
#[track_caller]
pub fn assert_no_violations(context: &str, violations: &[String]) {
    let shown = &violations[..violations.len().min(MAX_VIOLATIONS_SHOWN)];
    assert!(
        violations.is_empty(),
        "{context}: {} violations: {}",
        violations.len(),
        shown.join("\n")
    );
}

#[test]
fn allowed_reads_follow_acknowledgements() {
    let mut ledger = Ledger::default();
    let first = ledger.record_attempt("k", Some(20));
    assert_eq!(ledger.check_read("k", None), Ok(()));
    ledger.acknowledge("k", first.number);
    let second = ledger.record_attempt("k", Some(10));
    let one = first.value("k");
    let two = second.value("k");
    assert!(ledger.check_read("k", None).is_err());
    assert_eq!(ledger.check_read("k", one.as_deref()), Ok(()));
    assert_eq!(ledger.check_read("k", two.as_deref()), Ok(()));
    assert!(ledger.check_read("k", one.as_deref()).is_err(), "reads must be monotonic");
    ledger.undo_last_ack();
    assert_eq!(ledger.check_read("k", one.as_deref()), Ok(()));
    let deleted = ledger.record_attempt("k", None);
    ledger.acknowledge("k", deleted.number);
    assert!(ledger.check_read("k", two.as_deref()).is_err());
    assert_eq!(ledger.check_read("k", None), Ok(()));
}
