//! The invariants that every simulation run must satisfy, one per file.
//!
//! A run has a safety phase, in which any fault may occur, and a healing phase, in which faults
//! stop and the cluster must recover on its own. Most invariants inspect the recorded history and
//! final state after the run, and describe each violation.
//!
//! The Raft invariants (those in `tests/support/raft_invariants`, `session_at_most_once` and
//! `replicas_apply_deterministically`) are checked during the run, each time a node has processed
//! events for a Raft group. `permissions_are_enforced` is checked after every response.
//! `permitted_stop_keeps_keyspaces_writable` is checked by a probe that stops a node.
//! `feed_consumers_converge` is checked before the healed cluster is shut down.
//! `convergence_is_never_optimistic` is checked by a task that polls the status.
//! `changes_of_old_rows_take_effect` and `expired_windows_do_not_add_up` are checked after each read
//! of the client of an aged cluster. `keys_are_registers` has its own clients, in `directed/stamps`.

use crate::history::RecordedRun;

pub(crate) mod acknowledged_write_is_never_lost;
pub(crate) mod batches_are_atomic;
pub(crate) mod changes_of_old_rows_take_effect;
pub(crate) mod cluster_serves_after_healing;
pub(crate) mod confined_data_stays_in_its_regions;
pub(crate) mod consecutive_quorums_overlap;
pub(crate) mod contended_requests_complete;
pub(crate) mod convergence_is_never_optimistic;
pub(crate) mod disks_are_encrypted;
pub(crate) mod each_quorum_overlaps_every_region;
pub(crate) mod elections_are_safe;
pub(crate) mod errors_are_accurate;
pub(crate) mod expired_windows_do_not_add_up;
pub(crate) mod expiry_follows_the_log;
pub(crate) mod feed_consumers_converge;
pub(crate) mod groups_serve_after_healing;
pub(crate) mod healthy_regions_serve_local_levels;
pub(crate) mod healthy_replicas_pass_verification;
pub(crate) mod hints_drain_after_healing;
pub(crate) mod idempotency_keys_apply_once;
pub(crate) mod increments_respect_bounds;
pub(crate) mod keys_are_registers;
pub(crate) mod keys_survive_operations;
pub(crate) mod later_writes_supersede;
pub(crate) mod levels_count_the_right_regions;
pub(crate) mod lists_are_complete;
pub(crate) mod local_quorum_reads_see_local_writes;
pub(crate) mod operations_complete;
pub(crate) mod overwritten_values_never_reappear;
pub(crate) mod permissions_are_enforced;
pub(crate) mod permitted_stop_keeps_keyspaces_writable;
pub(crate) mod quorum_read_sees_acknowledged_quorum_write;
pub(crate) mod quorum_reads_are_monotonic;
pub(crate) mod read_repair_converges;
pub(crate) mod readiness_is_accurate;
pub(crate) mod reads_respect_context;
pub(crate) mod reads_return_written_values;
pub(crate) mod receipts_are_accurate;
pub(crate) mod records_match_their_history;
pub(crate) mod rejected_writes_are_never_read;
pub(crate) mod removed_replicas_leave_nothing;
pub(crate) mod replica_ids_are_unique;
pub(crate) mod replica_state_is_monotonic;
pub(crate) mod replicas_apply_deterministically;
pub(crate) mod replicas_converge_without_reads;
pub(crate) mod replicas_of_a_group_agree;
pub(crate) mod rows_are_in_their_shard;
pub(crate) mod session_at_most_once;
pub(crate) mod sessions_execute_once;
pub(crate) mod shortage_requires_force;
pub(crate) mod siblings_are_the_causal_maximum;
pub(crate) mod stale_reads_are_fresh_enough;
pub(crate) mod strong_operations_are_linearizable;
pub(crate) mod swaps_match_their_commands;
pub(crate) mod transactions_are_atomic;
pub(crate) mod values_expire_on_time;
pub(crate) mod versions_increase_across_swaps;
pub(crate) mod watch_progress_is_confirmed;
pub(crate) mod watches_match_applied_entries;
pub(crate) mod writes_take_effect_once;

/// Checks one invariant. Returns a description of each violation.
type InvariantCheck = fn(&RecordedRun) -> Vec<String>;

/// All invariants that are checked after a run, with their names.
const POST_RUN_INVARIANTS: &[(&str, InvariantCheck)] = &[
    (acknowledged_write_is_never_lost::NAME, acknowledged_write_is_never_lost::check),
    (reads_return_written_values::NAME, reads_return_written_values::check),
    (cluster_serves_after_healing::NAME, cluster_serves_after_healing::check),
    (consecutive_quorums_overlap::NAME, consecutive_quorums_overlap::check),
    (removed_replicas_leave_nothing::NAME, removed_replicas_leave_nothing::check),
    (rows_are_in_their_shard::NAME, rows_are_in_their_shard::check),
    (errors_are_accurate::NAME, errors_are_accurate::check),
    (groups_serve_after_healing::NAME, groups_serve_after_healing::check),
    (hints_drain_after_healing::NAME, hints_drain_after_healing::check),
    (later_writes_supersede::NAME, later_writes_supersede::check),
    (each_quorum_overlaps_every_region::NAME, each_quorum_overlaps_every_region::check),
    (healthy_regions_serve_local_levels::NAME, healthy_regions_serve_local_levels::check),
    (levels_count_the_right_regions::NAME, levels_count_the_right_regions::check),
    (local_quorum_reads_see_local_writes::NAME, local_quorum_reads_see_local_writes::check),
    (lists_are_complete::NAME, lists_are_complete::check),
    (expiry_follows_the_log::NAME, expiry_follows_the_log::check),
    (overwritten_values_never_reappear::NAME, overwritten_values_never_reappear::check),
    (
        quorum_read_sees_acknowledged_quorum_write::NAME,
        quorum_read_sees_acknowledged_quorum_write::check,
    ),
    (quorum_reads_are_monotonic::NAME, quorum_reads_are_monotonic::check),
    (reads_respect_context::NAME, reads_respect_context::check),
    (receipts_are_accurate::NAME, receipts_are_accurate::check),
    (rejected_writes_are_never_read::NAME, rejected_writes_are_never_read::check),
    (replicas_converge_without_reads::NAME, replicas_converge_without_reads::check),
    (read_repair_converges::NAME, read_repair_converges::check),
    (strong_operations_are_linearizable::NAME, strong_operations_are_linearizable::check),
    (elections_are_safe::NAME, elections_are_safe::check),
    (replica_state_is_monotonic::NAME, replica_state_is_monotonic::check),
    (replica_ids_are_unique::NAME, replica_ids_are_unique::check),
    (replicas_of_a_group_agree::NAME, replicas_of_a_group_agree::check),
    (sessions_execute_once::NAME, sessions_execute_once::check),
    (siblings_are_the_causal_maximum::NAME, siblings_are_the_causal_maximum::check),
    (records_match_their_history::NAME, records_match_their_history::check),
    (increments_respect_bounds::NAME, increments_respect_bounds::check),
    (stale_reads_are_fresh_enough::NAME, stale_reads_are_fresh_enough::check),
    (transactions_are_atomic::NAME, transactions_are_atomic::check),
    (values_expire_on_time::NAME, values_expire_on_time::check),
    (watch_progress_is_confirmed::NAME, watch_progress_is_confirmed::check),
    (watches_match_applied_entries::NAME, watches_match_applied_entries::check),
    (writes_take_effect_once::NAME, writes_take_effect_once::check),
];

/// A violation of an invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Violation {
    /// The name of the invariant.
    pub(crate) invariant: &'static str,
    /// A description of the violation.
    pub(crate) detail: String,
}

/// Checks all invariants, and includes the violations that were found during the run.
pub(crate) fn check_all_invariants(run: &RecordedRun) -> Vec<Violation> {
    let violations = POST_RUN_INVARIANTS.iter().flat_map(|(invariant, check)| {
        check(run).into_iter().map(|detail| Violation { invariant, detail })
    });
    run.step_violations.iter().cloned().chain(violations).collect()
}
