//! Dry runs of Redis commands on local copies of their keys.
//!
//! In Redis, a failed command does not abort the rest of its transaction, whereas a transaction in
//! a strong keyspace applies all operations or none. To provide the Redis behavior, the commands
//! are first applied to local copies of the keys, using the same state machine as the replicas.
//! This dry run yields each command's reply and the operations that succeed. The caller then
//! commits those operations on the condition that the keys have not changed since they were copied.

use std::collections::BTreeMap;
use std::convert::Infallible;

use coterie_core::group::WriteRejection;
use coterie_core::group::command::{Action, TxnOp};
use coterie_core::group::machine::dry_run_transaction;
use coterie_core::group::range_delete::RangeBatch;
use coterie_core::group::reply::{CommandReply, TxnOpResult};
use coterie_core::group::row_source::RowSource;
use coterie_core::group::stored::StoredValue;
use coterie_core::listing::KeyRange;
use coterie_core::types::{Key, KeyspaceId, Timestamp};

use crate::plan::{CommandPlan, KeyOperations};
use crate::reply::RespValue;

/// The state of a dry run of Redis commands. Holds local copies of the commands' keys, and the
/// parameters that the state machine needs to modify those copies.
pub(crate) struct DryRun {
    pub(crate) local_values: BTreeMap<Key, StoredValue>,
    pub(crate) keyspace: KeyspaceId,
    pub(crate) now_ms: u64,
    pub(crate) max_value_bytes: usize,
}

impl RowSource for DryRun {
    type Error = Infallible;

    fn stored_value(
        &self,
        _keyspace: KeyspaceId,
        key: &Key,
    ) -> Result<Option<StoredValue>, Infallible> {
        Ok(self.local_values.get(key).cloned())
    }

    fn range_batch(
        &self,
        _keyspace: KeyspaceId,
        keys: &KeyRange,
    ) -> Result<RangeBatch, Infallible> {
        let rows = keys.select(&self.local_values);
        Ok(rows.map(|(key, stored)| (key.clone(), stored.clone())).collect())
    }
}

impl DryRun {
    /// Runs a plan on the local copies of its keys and returns its reply. Appends the plan's writes
    /// to `writes`.
    pub(crate) fn run_plan(&mut self, plan: &CommandPlan, writes: &mut KeyOperations) -> RespValue {
        let result = match self.apply_operations(&plan.operations) {
            Ok(results) => results.into_iter().next().unwrap_or_default(),
            Err(WriteRejection::ConditionFailed { .. }) => return plan.on_condition_failed.clone(),
            Err(WriteRejection::WrongValue { problem, .. }) => return problem.into(),
            Err(other) => return RespValue::error(format!("ERR {other}")),
        };
        let changes = plan.operations.iter().filter(|(_, action)| !action.is_read_only());
        writes.extend(changes.cloned());
        match plan.continue_with(&result, || self.now_ms) {
            Ok(next) => self.run_plan(&next, writes),
            Err(reply) => reply,
        }
    }

    /// Applies `operations` atomically to the local copies of their keys.
    fn apply_operations(
        &mut self,
        operations: &[(Key, Action)],
    ) -> Result<Vec<TxnOpResult>, WriteRejection> {
        let to_operation = |(key, action): &(Key, Action)| TxnOp {
            keyspace: self.keyspace,
            key: key.clone(),
            action: action.clone(),
        };
        let operations: Vec<TxnOp> = operations.iter().map(to_operation).collect();
        // The simulated write needs a revision that is greater than the revision of every copied
        // key.
        let newest = self.local_values.values().map(|stored| stored.modified).max();
        let revision = newest.unwrap_or_default().next(Timestamp::from_wall_ms(self.now_ms));
        let max_value_bytes = self.max_value_bytes as u64;
        let Ok((reply, rows)) =
            dry_run_transaction(&operations, &*self, revision, self.now_ms, max_value_bytes);
        for row in rows {
            let stored = StoredValue::from_record(&row.record);
            self.local_values.insert(
                row.key,
                stored.expect("invariant: the state machine produces valid records"),
            );
        }
        match reply {
            CommandReply::Written { results, .. } => Ok(results.into_vec()),
            CommandReply::RangeDeleted { .. } | CommandReply::CrossShard(_) => {
                unreachable!("invariant: a dry run is a transaction")
            }
            CommandReply::Rejected(rejection) => Err(rejection),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coterie_core::types::{Expiry, Revision};

    use super::*;
    use crate::arguments::split_command;
    use crate::table::{CommandHandler, find_and_check_arity};

    const NOW_MS: u64 = 1_000_000;

    fn sample_stored_value(text: &str, expires_ms: Option<u64>) -> StoredValue {
        let modified = Revision(Timestamp::from_wall_ms(NOW_MS + 5).0);
        StoredValue {
            created: modified,
            modified,
            value: Some(Bytes::copy_from_slice(text.as_bytes())),
            is_set: text.starts_with('['),
            expires_at: expires_ms.map(Expiry),
        }
    }

    fn dry_run_with_sample_keys() -> DryRun {
        let initial = [
            ("five", sample_stored_value("5", None)),
            ("word", sample_stored_value("word", Some(NOW_MS + 10_000))),
            ("set", sample_stored_value(r#"["a","b"]"#, None)),
        ];
        let local_values = initial.map(|(key, stored)| (Key::from(key), stored)).into();
        DryRun { local_values, keyspace: KeyspaceId(7), now_ms: NOW_MS, max_value_bytes: 100 }
    }

    fn run_command(dry_run: &mut DryRun, text: &str) -> (RespValue, usize) {
        let arguments = split_command(text);
        let mut writes = KeyOperations::new();
        let Ok(CommandHandler::Node(prepare)) =
            find_and_check_arity(&arguments).map(|command| command.handler)
        else {
            panic!("{text} is not a key command")
        };
        let job = match prepare(&arguments, NOW_MS) {
            Ok(job) => job,
            Err(reply) => return (reply, 0),
        };
        let mut replies: Vec<_> =
            job.plans.iter().map(|plan| dry_run.run_plan(plan, &mut writes)).collect();
        (job.combine_replies(&mut replies), writes.len())
    }

    #[test]
    fn ttl_comparison_does_not_depend_on_when_the_command_was_planned() {
        // `run_command` plans at `NOW_MS`.
        let mut dry_run = DryRun { now_ms: NOW_MS + 3, ..dry_run_with_sample_keys() };
        for (text, is_set) in [
            ("PEXPIRE five 5000", 1),
            ("PEXPIRE five 5000 LT", 0),
            ("PEXPIRE five 5000 GT", 0),
            ("PEXPIRE five 5001 GT", 1),
            ("PEXPIRE five 5000 LT", 1),
        ] {
            assert_eq!(run_command(&mut dry_run, text).0, RespValue::Integer(is_set), "{text}");
        }
    }

    #[test]
    fn each_command_sees_earlier_writes() {
        let text = |word: &'static str| RespValue::bulk(word);
        let number = RespValue::Integer;
        let cases: [(&str, RespValue, usize); 29] = [
            ("INCR five", number(6), 1),
            ("DECRBY five 2", number(4), 1),
            ("INCR word", RespValue::not_an_integer_error(), 0),
            ("INCR set", RespValue::wrong_type_error(), 0),
            ("SET word b NX", RespValue::Null, 0),
            ("SET word b XX GET KEEPTTL", text("word"), 1),
            ("TTL word", number(10), 0),
            ("EXPIRE word 5 GT", number(0), 0),
            ("EXPIRE word 20 GT", number(1), 1),
            ("PTTL word", number(20_000), 0),
            ("PERSIST word", number(1), 1),
            ("PERSIST word", number(0), 0),
            ("GETEX word PERSIST", text("b"), 0),
            ("EXPIRE word 20 XX", number(0), 0),
            ("GET word", text("b"), 0),
            ("GETDEL word", text("b"), 1),
            ("GETDEL word", RespValue::Null, 0),
            ("SETNX word c", number(1), 1),
            ("MSETNX other 1 word 2", number(0), 0),
            ("INCRBYFLOAT five 0.5", text("4.5"), 1),
            ("SET set b GET", RespValue::wrong_type_error(), 0),
            ("MGET five no", RespValue::Array(vec![text("4.5"), RespValue::Null]), 0),
            ("MGET set", RespValue::Array(vec![RespValue::Null]), 0),
            ("SADD set b c", number(1), 1),
            ("SMISMEMBER set c d", RespValue::Array(vec![number(1), number(0)]), 0),
            ("SREM set a b c", number(3), 1),
            ("TYPE set", RespValue::Simple("none"), 0),
            ("EXPIRE five -1", number(1), 1),
            ("DEL five word word no", number(1), 4),
        ];
        let mut dry_run = dry_run_with_sample_keys();
        for (text, reply, write_count) in cases {
            assert_eq!(run_command(&mut dry_run, text), (reply, write_count), "{text}");
        }
    }
}
