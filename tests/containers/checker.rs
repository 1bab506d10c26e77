//! Checks reads of one writer's keys. The values read must be consistent with the outcomes of that
//! writer's write attempts.

use std::collections::{BTreeMap, BTreeSet};

use coterie_test_support::ledger::{Attempt, Ledger};
use coterie_test_support::rng::SimRng;
use tonic::{Code, Status};

/// Number of keys that a writer overwrites.
const KEYS: usize = 40;
/// One in this many writes is never overwritten, so that the final check would notice its loss.
const KEPT_WRITE_INTERVAL: u64 = 8;
/// Deletes per thousand writes.
const DELETES_PER_MILLE: u64 = 100;
/// The minimum and maximum value size.
const VALUE_BYTES: (u64, u64) = (10, 2_000);
/// The gRPC trailer that reports the outcome of a failed request.
const OUTCOME_TRAILER: &str = "coterie-outcome";

/// The outcome of one write attempt, as far as the writer knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AttemptOutcome {
    /// The write was acknowledged, so later reads must see it or a newer write.
    Acknowledged,
    /// The node reported that the write had no effect, so it must never be visible.
    Rejected,
    /// The writer cannot know whether the write took effect, so reads may see it now, later or
    /// never.
    Unknown,
}

impl AttemptOutcome {
    /// Returns the outcome that an error reports, or `Unknown` if it reports none.
    pub(crate) fn from_status(status: &Status) -> Self {
        match outcome_trailer(status) {
            Some("not-attempted" | "failed") => AttemptOutcome::Rejected,
            _ => AttemptOutcome::Unknown,
        }
    }

    /// Returns whether a gRPC error has a `coterie-outcome` trailer that agrees with the status
    /// code. The trailer reports whether the request took effect.
    pub(crate) fn outcome_matches_status_code(status: &Status) -> bool {
        match outcome_trailer(status) {
            Some("not-attempted") => status.code() == Code::Unavailable,
            Some("unknown" | "failed") => {
                matches!(status.code(), Code::DeadlineExceeded | Code::Unknown | Code::Aborted)
            }
            _ => false,
        }
    }
}

fn outcome_trailer(status: &Status) -> Option<&str> {
    status.metadata().get(OUTCOME_TRAILER).and_then(|outcome| outcome.to_str().ok())
}

/// Records one writer's write attempts and their outcomes. Checks that every value read is
/// consistent with those outcomes.
pub(crate) struct WriteChecker {
    writer: String,
    ledger: Ledger,
    /// All acknowledged writes of each key, oldest first.
    acknowledged: BTreeMap<String, Vec<Attempt>>,
    /// The sequence numbers of the write attempts that every node rejected. Their values must never
    /// be read.
    rejected: BTreeSet<u64>,
    /// A generation number for each of the writer's `KEYS` keys, which is part of the key's name.
    /// After a write that is kept or has an unknown outcome, the number is incremented, so that the
    /// writer continues with a fresh key.
    generations: [u64; KEYS],
}

impl WriteChecker {
    /// Creates a checker with no writes.
    pub(crate) fn new(writer: &str) -> Self {
        WriteChecker {
            writer: writer.to_owned(),
            ledger: Ledger::default(),
            acknowledged: BTreeMap::new(),
            rejected: BTreeSet::new(),
            generations: [0; KEYS],
        }
    }

    /// Returns every key that the writer has tried to write or delete.
    pub(crate) fn attempted_keys(&self) -> Vec<String> {
        self.ledger.keys().cloned().collect()
    }

    /// Chooses a random key. It may not have been written yet.
    pub(crate) fn choose_key(&self, rng: &mut SimRng) -> String {
        self.key_name(rng.random_index(KEYS))
    }

    fn key_name(&self, slot: usize) -> String {
        format!("{}-{slot}-{}", self.writer, self.generations[slot])
    }

    /// Generates and records a random write or delete.
    pub(crate) fn generate_attempt(&mut self, rng: &mut SimRng) -> (String, Attempt) {
        let key = self.choose_key(rng);
        let bytes = rng.between(VALUE_BYTES.0, VALUE_BYTES.1);
        let bytes = usize::try_from(bytes).expect("fits in usize");
        let is_delete = rng.chance(DELETES_PER_MILLE);
        let attempt = self.ledger.record_attempt(&key, (!is_delete).then_some(bytes));
        (key, attempt)
    }

    /// Records the outcomes of a write attempt on `key`. `outcomes` has one entry for
    /// each node that the write was sent to.
    pub(crate) fn record_outcomes(
        &mut self,
        key: &str,
        attempt: Attempt,
        outcomes: &[AttemptOutcome],
    ) {
        if outcomes.contains(&AttemptOutcome::Acknowledged) {
            self.ledger.acknowledge(key, attempt.number);
            self.acknowledged.entry(key.to_owned()).or_default().push(attempt);
        } else if outcomes.iter().all(|&outcome| outcome == AttemptOutcome::Rejected) {
            self.rejected.insert(attempt.number);
        }
        let is_kept = attempt.number % KEPT_WRITE_INTERVAL == KEPT_WRITE_INTERVAL - 1;
        if outcomes.contains(&AttemptOutcome::Unknown) || is_kept {
            let slot = (0..KEYS).find(|&slot| self.key_name(slot) == key).expect("a current key");
            self.generations[slot] += 1;
        }
    }

    /// Returns whether `read` is a state that `key` had before its last acknowledged write.
    ///
    /// No write to the key may have an unknown outcome, which holds for [`Self::choose_key`].
    pub(crate) fn is_stale(&self, key: &str, read: Option<&[u8]>) -> bool {
        let matches = |attempt: &Attempt| attempt.value(key).as_deref() == read;
        let writes = self.acknowledged.get(key).and_then(|writes| writes.split_last());
        writes.is_some_and(|(last, earlier)| {
            !matches(last) && (read.is_none() || earlier.iter().any(matches))
        })
    }

    /// Checks the result of a read.
    ///
    /// # Errors
    ///
    /// Returns a description of the violation if the value is not allowed.
    pub(crate) fn check_read(&mut self, key: &str, read: Option<&[u8]>) -> Result<(), String> {
        let number =
            read.and_then(|read| read.first_chunk()).map(|first| u64::from_be_bytes(*first));
        if let Some(number) = number.filter(|number| self.rejected.contains(number)) {
            return Err(format!("{key} has the value of attempt {number}, which was rejected"));
        }
        if self.ledger.keys().any(|known| known == key) {
            return self.ledger.check_read(key, read);
        }
        let phantom = |value: &[u8]| format!("{key} has value {value:02x?}, but was never written");
        read.map_or(Ok(()), |value| Err(phantom(value)))
    }
}

#[test]
fn rejected_write_must_not_be_read_and_unknown_outcome_switches_to_fresh_key() {
    let mut checker = WriteChecker::new("w");
    let mut rng = SimRng::new(1);
    assert!(checker.check_read("w-0-0", Some(b"x")).is_err(), "never written");
    let (key, attempt) = std::iter::repeat_with(|| checker.generate_attempt(&mut rng))
        .find(|(_, attempt)| attempt.bytes.is_some())
        .expect("some attempts are puts");
    checker.record_outcomes(&key, attempt, &[AttemptOutcome::Rejected, AttemptOutcome::Rejected]);
    assert!(checker.check_read(&key, attempt.value(&key).as_deref()).is_err());
    let retry = checker.ledger.record_attempt(&key, Some(20));
    checker.record_outcomes(&key, retry, &[AttemptOutcome::Unknown, AttemptOutcome::Acknowledged]);
    assert_eq!(checker.check_read(&key, retry.value(&key).as_deref()), Ok(()));
    assert!(!(0..KEYS).any(|slot| checker.key_name(slot) == key), "the key must be retired");
}

#[test]
fn only_earlier_states_count_as_stale() {
    let mut checker = WriteChecker::new("w");
    assert!(!checker.is_stale("k", None));
    let [old, new] = [10, 20].map(|bytes| {
        let attempt = checker.ledger.record_attempt("k", Some(bytes));
        checker.record_outcomes("k", attempt, &[AttemptOutcome::Acknowledged]);
        attempt.value("k")
    });
    assert!(checker.is_stale("k", None));
    assert!(checker.is_stale("k", old.as_deref()));
    assert!(!checker.is_stale("k", new.as_deref()));
    assert!(!checker.is_stale("k", Some(b"corrupt")));
}

#[test]
fn status_code_must_agree_with_outcome() {
    let status = |code, outcome: Option<&'static str>| {
        let mut status = Status::new(code, "");
        if let Some(outcome) = outcome {
            let value = tonic::metadata::AsciiMetadataValue::from_static(outcome);
            status.metadata_mut().insert(OUTCOME_TRAILER, value);
        }
        status
    };
    assert!(AttemptOutcome::outcome_matches_status_code(&status(
        Code::Unavailable,
        Some("not-attempted")
    )));
    assert!(AttemptOutcome::outcome_matches_status_code(&status(
        Code::DeadlineExceeded,
        Some("unknown")
    )));
    assert!(!AttemptOutcome::outcome_matches_status_code(&status(
        Code::Unavailable,
        Some("unknown")
    )));
    assert!(!AttemptOutcome::outcome_matches_status_code(&status(
        Code::DeadlineExceeded,
        Some("not-attempted")
    )));
    assert!(!AttemptOutcome::outcome_matches_status_code(&status(Code::Unavailable, None)));
    assert_eq!(
        AttemptOutcome::from_status(&status(Code::Unavailable, None)),
        AttemptOutcome::Unknown
    );
}
