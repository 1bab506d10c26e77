//! Execution plans for the Redis commands that access keys. A plan lists the operations to run and
//! defines how the command's reply is derived from their results.

use std::mem::take;

use coterie_core::group::command::Action;
use coterie_core::group::reply::TxnOpResult;
use coterie_core::types::{Expiry, Key};
use smallvec::{SmallVec, smallvec};

use crate::arguments::Argument;
use crate::reply::{RespValue, UNKNOWN_OUTCOME};

/// A list of operations, each a key and the action to apply to it. Most commands have only one.
pub(crate) type KeyOperations = SmallVec<[(Key, Action); 1]>;

/// The plan for executing a Redis command on one partition. A plan consists of operations that run
/// atomically, and a function that turns their result into either the reply or a follow-up plan.
pub(crate) struct CommandPlan {
    pub(crate) operations: KeyOperations,
    /// Whether all of the plan's operations are known in advance. If true, `operations` can be
    /// submitted in one transaction together with other plans. If false, `operations` is a read,
    /// and `then` uses the result of that read to decide what to write.
    pub(crate) is_known_in_advance: bool,
    /// Takes the result of the first operation and returns either a follow-up plan or the final
    /// reply.
    pub(crate) then: Box<PlanContinuation>,
    /// The reply if a condition in `operations` fails.
    pub(crate) on_condition_failed: RespValue,
    /// Whether `then` receives the remaining TTL in place of the expiry time. The remaining TTL is
    /// computed when the result arrives. At any earlier time, it could exceed the TTL that a
    /// preceding command of the same pipeline sets.
    pub(crate) is_expiry_relative: bool,
}

/// A function that takes the result of a plan's first operation, and returns `Ok` with a follow-up
/// plan or `Err` with the final reply.
///
/// A follow-up plan is based on the value that was read, so it must be committed only if the key
/// has not changed since the read.
type PlanContinuation = dyn Fn(&TxnOpResult) -> Result<CommandPlan, RespValue> + Send + Sync;

impl CommandPlan {
    /// Creates a plan whose reply is computed from the result of its first operation.
    pub(crate) fn new(
        operations: KeyOperations,
        reply: impl Fn(&TxnOpResult) -> RespValue + Send + Sync + 'static,
    ) -> CommandPlan {
        let then = Box::new(move |result: &TxnOpResult| Err(reply(result)));
        CommandPlan {
            operations,
            is_known_in_advance: true,
            then,
            on_condition_failed: RespValue::Null,
            is_expiry_relative: false,
        }
    }

    /// Creates a plan that reads `key` and passes the result to `then`, which returns either a
    /// follow-up plan or the final reply.
    pub(crate) fn read_then_continue(
        key: Key,
        then: impl Fn(&TxnOpResult) -> Result<CommandPlan, RespValue> + Send + Sync + 'static,
    ) -> CommandPlan {
        let operations = smallvec![(key, Action::Read)];
        let then = Box::new(then);
        CommandPlan {
            operations,
            is_known_in_advance: false,
            then,
            on_condition_failed: RespValue::Null,
            is_expiry_relative: false,
        }
    }

    /// Returns whether the plan is a single read.
    pub(crate) fn is_read_only(&self) -> bool {
        self.is_known_in_advance && matches!(&*self.operations, [(_, Action::Read)])
    }

    /// Computes the reply from `result`, the result of the plan's first operation. Use it only for
    /// a plan that has no follow-up plan.
    pub(crate) fn reply_from_result(
        &self,
        result: &TxnOpResult,
        now_ms: impl FnOnce() -> u64,
    ) -> RespValue {
        self.continue_with(result, now_ms).err().unwrap_or(RespValue::Null)
    }

    /// Passes `result` to `then`. `now_ms` returns the current Unix time in milliseconds.
    pub(crate) fn continue_with(
        &self,
        result: &TxnOpResult,
        now_ms: impl FnOnce() -> u64,
    ) -> Result<CommandPlan, RespValue> {
        let Some(expiry) = result.expires_at.filter(|_| self.is_expiry_relative) else {
            return (self.then)(result);
        };
        let expires_at = Some(Expiry(expiry.0.saturating_sub(now_ms())));
        (self.then)(&TxnOpResult { expires_at, ..result.clone() })
    }
}

/// A function that parses a Redis command and plans its execution. It takes the command's
/// arguments, starting with the command name, and the current time in Unix milliseconds.
pub(crate) type PlanCommandFn = fn(&[Argument], u64) -> PlanOrReply;

/// The result of parsing a Redis command.
///
/// `Ok` holds the plans to execute. `Err` holds a reply to send without executing anything, which
/// is usually, but not always, an error.
pub(crate) type PlanOrReply = Result<PlannedCommand, RespValue>;

/// A parsed command: its plans, each confined to one partition, and a function that combines their
/// replies.
pub(crate) struct PlannedCommand {
    pub(crate) plans: SmallVec<[CommandPlan; 1]>,
    pub(crate) combine: CombineRepliesFn,
}

/// A function that combines the replies of a command's plans into the command's reply.
pub(crate) type CombineRepliesFn = fn(&mut [RespValue]) -> RespValue;

impl From<CommandPlan> for PlannedCommand {
    fn from(plan: CommandPlan) -> PlannedCommand {
        PlannedCommand { plans: smallvec![plan], combine: |replies| take(&mut replies[0]) }
    }
}

impl PlannedCommand {
    /// Combines the replies of the command's plans into the command's reply.
    ///
    /// The plans of a multi-key write can fail independently. The error of one plan may state that
    /// nothing was written, so it is returned as it is only if that holds for the other plans too.
    pub(crate) fn combine_replies(&self, replies: &mut [RespValue]) -> RespValue {
        let errors = || replies.iter().filter_map(RespValue::error_text);
        let Some(first_error) = errors().next() else { return (self.combine)(replies) };
        let error = errors().find(|text| text.ends_with(UNKNOWN_OUTCOME)).unwrap_or(first_error);
        let applied = replies.len() - errors().count();
        if applied == 0 || self.plans.iter().all(CommandPlan::is_read_only) {
            return RespValue::error(error);
        }
        RespValue::error(format!(
            "ERR the command was applied to {applied} of its {} keys; another key failed with: \
             {error}",
            replies.len()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::arguments::split_command;
    use crate::commands::count_keys;

    const NO_EFFECT: &str = "CLUSTERDOWN no leader";

    fn combine(command: &str, mut replies: [RespValue; 2]) -> String {
        let command = count_keys(&split_command(command), 0).expect("a valid command");
        command.combine_replies(&mut replies).error_text().expect("an error").to_owned()
    }

    #[test]
    fn partly_applied_write_is_not_reported_as_having_no_effect() {
        assert_eq!(
            combine("DEL a b", [RespValue::error(NO_EFFECT), RespValue::Integer(1)]),
            "ERR the command was applied to 1 of its 2 keys; another key failed with: CLUSTERDOWN \
             no leader"
        );
    }

    #[test]
    fn unknown_outcome_takes_precedence_over_other_errors() {
        let unknown = format!("ERR timed out; {UNKNOWN_OUTCOME}");
        let replies = [RespValue::error(NO_EFFECT), RespValue::error(&unknown)];
        assert_eq!(combine("DEL a b", replies), unknown);
    }

    #[test]
    fn command_without_effect_keeps_its_error() {
        let failed = || RespValue::error(NO_EFFECT);
        assert_eq!(combine("DEL a b", [failed(), failed()]), NO_EFFECT);
        assert_eq!(combine("EXISTS a b", [RespValue::Integer(1), failed()]), NO_EFFECT);
    }
}
