//! Property tests of dotted version vectors. They run random writes and merges, and compare the
//! resulting rows with a model that explicitly records which writes each client had seen.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;
use crate::types::{Key, KeyspaceId};

const REPLICAS: usize = 3;

/// One random step of a test history. The first element selects the kind of step (put, delete, read
/// or merge). The second selects the replica that performs the step. The third selects the context
/// for a write, or the source replica for a merge.
type Step = (u8, usize, usize);

/// Each replica's row for one key, and a reference model that records exactly which writes each
/// replica and client has seen.
#[derive(Default)]
struct CausalityModel {
    rows: Vec<Siblings>,
    /// The IDs (dots) of the writes that each replica has seen.
    observed: Vec<BTreeSet<Version>>,
    /// For each write, the earlier writes that it replaces because its client had seen them.
    covers: BTreeMap<Version, BTreeSet<Version>>,
    /// The IDs (dots) of the writes that are deletes.
    deletes: BTreeSet<Version>,
    /// The contexts that clients have read so far, each with the exact set of writes that it
    /// represents.
    contexts: Vec<(Context, BTreeSet<Version>)>,
    last_timestamp: u64,
}

impl CausalityModel {
    fn new() -> CausalityModel {
        CausalityModel {
            rows: vec![Siblings::default(); REPLICAS],
            observed: vec![BTreeSet::new(); REPLICAS],
            contexts: vec![(Context::default(), BTreeSet::new())],
            ..CausalityModel::default()
        }
    }

    fn apply_step(&mut self, step: Step) {
        let (kind, replica, other) = step;
        let replica = replica % REPLICAS;
        match kind {
            0..=2 => self.write(replica, other, true),
            6 => self.write(replica, other, false),
            3 => self.contexts.push((self.rows[replica].context(), self.observed[replica].clone())),
            _ => self.merge_from(replica, other % REPLICAS),
        }
        self.assert_row_matches_model(replica);
    }

    /// Performs a put or a delete on `replica`. `context` selects one of the contexts that were
    /// read earlier; index 0 is the empty context.
    fn write(&mut self, replica: usize, context: usize, is_put: bool) {
        let (context, seen) = self.contexts[context % self.contexts.len()].clone();
        self.last_timestamp += 1;
        let incarnation = Incarnation(replica as u64 + 1);
        let dot = Version { timestamp: Timestamp(self.last_timestamp), incarnation };
        let before = self.rows[replica].version();
        let value = is_put.then(|| Bytes::copy_from_slice(&self.last_timestamp.to_be_bytes()));
        if !is_put {
            self.deletes.insert(dot);
        }
        self.rows[replica] =
            self.rows[replica].with_write(dot, value, &context).expect("within the sibling limits");
        assert!(self.rows[replica].version() > before, "a write must increase the row's version");
        self.observed[replica].extend(seen.iter().copied());
        self.observed[replica].insert(dot);
        self.covers.insert(dot, seen);
    }

    /// Merges the row of the replica with index `from` into the row of the replica with index
    /// `replica`.
    fn merge_from(&mut self, replica: usize, from: usize) {
        let merged = self.rows[replica].merged_with(&self.rows[from]);
        for row in [&self.rows[replica], &self.rows[from]] {
            assert!(
                merged == *row || merged.version() > row.version(),
                "a merge must equal its input or have a higher version"
            );
        }
        self.rows[replica] = merged;
        let observed = self.observed[from].clone();
        self.observed[replica].extend(observed);
    }

    /// Checks a replica's row against the model. The row must contain every value that the replica
    /// has seen, unless the replica has also seen a write that replaced the value. It must contain
    /// nothing else.
    fn assert_row_matches_model(&self, replica: usize) {
        let observed = &self.observed[replica];
        let covered: BTreeSet<Version> =
            observed.iter().filter_map(|dot| self.covers.get(dot)).flatten().copied().collect();
        let survives = |dot: &&Version| !covered.contains(*dot) && !self.deletes.contains(*dot);
        let expected: BTreeSet<Version> = observed.iter().filter(survives).copied().collect();
        let actual: BTreeSet<Version> = self.rows[replica].values().map(|(dot, _)| *dot).collect();
        assert_eq!(actual, expected, "replica {replica}");
        let context = self.rows[replica].context();
        for dot in self.covers.keys() {
            assert_eq!(context.covers(*dot), observed.contains(dot), "{dot}");
        }
    }
}

fn arbitrary_steps() -> impl Strategy<Value = Vec<Step>> {
    prop::collection::vec((0u8..7, any::<usize>(), any::<usize>()), 0..40)
}

fn run_steps(steps: Vec<Step>) -> CausalityModel {
    let mut model = CausalityModel::new();
    steps.into_iter().for_each(|step| model.apply_step(step));
    model
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn rows_contain_exactly_the_values_not_superseded_by_a_later_write(steps in arbitrary_steps()) {
        run_steps(steps);
    }

    #[test]
    fn merge_is_a_semilattice(steps in arbitrary_steps()) {
        let CausalityModel { rows, .. } = run_steps(steps);
        let [a, b, c] = <[Siblings; REPLICAS]>::try_from(rows).expect("three rows");
        prop_assert_eq!(a.merged_with(&b), b.merged_with(&a));
        let left = a.merged_with(&b).merged_with(&c);
        let right = a.merged_with(&b.merged_with(&c));
        prop_assert!(left.has_same_content(&right), "merge must be associative, ignoring height");
        prop_assert_eq!(a.merged_with(&a), a.clone());
        prop_assert_eq!(a.merged_with(&b).merged_with(&a), a.merged_with(&b));
        prop_assert_eq!(a.merged_with(&Siblings::default()), a.clone());
        prop_assert_eq!(a.version() == b.version(), a == b);
    }

    /// Replicas converge to the same row regardless of the order of merges.
    #[test]
    fn replicas_converge(
        steps in arbitrary_steps(),
        order in prop::collection::vec((0..REPLICAS, 0..REPLICAS), 0..12),
    ) {
        let mut model = run_steps(steps);
        order.into_iter().for_each(|(replica, from)| model.merge_from(replica, from));
        for _ in 0..REPLICAS {
            (0..REPLICAS).for_each(|replica| (0..REPLICAS).for_each(|from| model.merge_from(replica, from)));
        }
        prop_assert!(model.rows.iter().all(|row| *row == model.rows[0]));
    }

    /// Pruning may resurrect values in a later merge, but never loses one.
    #[test]
    fn pruning_version_vector_never_loses_a_value(steps in arbitrary_steps(), max_incarnations in 0usize..3) {
        let CausalityModel { rows, last_timestamp, .. } = run_steps(steps);
        let dot = Version { timestamp: Timestamp(last_timestamp + 1), incarnation: Incarnation(1) };
        let context = Context::default();
        let unpruned = rows[0].with_write(dot, None, &context).expect("within the sibling limits");
        let pruned = unpruned.clone().with_pruned_version_vector(&rows[0], max_incarnations);
        prop_assert!(pruned.version() > rows[0].version(), "a pruned write must increase the row's version");
        for other in &rows {
            let merged = pruned.merged_with(other);
            prop_assert_eq!(&merged, &other.merged_with(&pruned));
            prop_assert_eq!(&merged.merged_with(&pruned), &merged);
            prop_assert_eq!(&merged.merged_with(other), &merged);
            prop_assert!(merged == pruned || merged.version() > pruned.version());
            prop_assert!(merged == *other || merged.version() > other.version());
            let actual: BTreeSet<Version> = merged.values().map(|(dot, _)| *dot).collect();
            let unpruned_merge = unpruned.merged_with(other);
            prop_assert!(unpruned_merge.values().all(|(dot, _)| actual.contains(dot)));
            // `informed` still has the pruned version vector entries, whereas `merged` may contain
            // resurrected values. Merging the two must not lower the version of either.
            let informed = rows[0].merged_with(&pruned);
            let both = informed.merged_with(&merged);
            prop_assert!(both == informed || both.version() > informed.version());
            prop_assert!(both == merged || both.version() > merged.version());
        }
    }

    /// Pruning must not undo a delete. Suppose that a delete has seen all values, and the resulting
    /// row is then pruned. Merging the pruned row with the old row must still remove every value,
    /// no matter how many writers created the values.
    #[test]
    fn pruning_version_vector_does_not_undo_latest_delete(steps in arbitrary_steps(), max_incarnations in 0usize..3) {
        let CausalityModel { rows, last_timestamp, .. } = run_steps(steps);
        let dot = Version { timestamp: Timestamp(last_timestamp + 1), incarnation: Incarnation(99) };
        let known = rows[0].merged_with(&rows[1]);
        let deleted = known.with_write(dot, None, &known.context()).expect("delete succeeds");
        let pruned = deleted.with_pruned_version_vector(&known, max_incarnations);
        prop_assert_eq!(known.merged_with(&pruned).len(), 0);
    }

    #[test]
    fn rows_and_contexts_round_trip(steps in arbitrary_steps(), cut in any::<usize>()) {
        let CausalityModel { rows, .. } = run_steps(steps);
        let key = Key::from("k");
        for row in rows {
            let bytes = row.encode();
            prop_assert_eq!(Siblings::decode(bytes.clone()), Ok(row.clone()));
            prop_assert!(Siblings::decode(bytes.slice(..cut % bytes.len())).is_err());
            let keyspace = KeyspaceId::DEFAULT;
            let text = row.context().to_text(keyspace, &key);
            prop_assert_eq!(Context::from_text(&text, keyspace, &key), Ok(row.context()));
            prop_assert!(Context::from_text(&text[..cut % text.len()], keyspace, &key).is_err());
        }
    }

    #[test]
    fn decoding_arbitrary_bytes_round_trips_or_fails(bytes in prop::collection::vec(0u8..3, 0..64)) {
        if let Ok(row) = Siblings::decode(Bytes::from(bytes.clone())) {
            prop_assert_eq!(row.encode(), Bytes::from(bytes));
        }
    }
}
