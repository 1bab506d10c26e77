//! Per-command execution reports, which the leader returns for metrics and the audit log.
//!
//! A command's outcome cannot be inferred from its reply, because a script can return an arbitrary
//! error. The reports are part of the batch's reply, so a deduplicated retry receives them too.
//! Commands and transactions with nothing to report are omitted.

use coterie_core::collection::store::accesses::{KeyAccesses, shorten_for_audit};
use coterie_core::collection::store::transaction::TransactionError;
use coterie_core::kv::error::{CONDITION_FAILED, INVALID_ARGUMENT, OVERLOADED, TOO_LARGE};
use coterie_core::types::Key;

use crate::command::{Argument, Command, CommandError, CommandResult, Context};
use crate::reply::RespValue;

/// The execution report for one unit of a batch: a single command or a `MULTI` transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnitReport {
    /// The zero-based index of the command or transaction in the batch.
    pub position: usize,
    /// The reason why the whole unit had no effect, if any. This failure applies to every command
    /// that does not report its own.
    pub failure: Option<Failure>,
    /// The reports for the individual commands, ordered by position.
    pub commands: Vec<CommandReport>,
}

/// The execution report for one command. A script counts as one command, including all the commands
/// that it calls.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CommandReport {
    /// The zero-based index of the command in its `MULTI` transaction, or 0 outside a transaction.
    pub position: usize,
    /// The cause of the error, if the command failed.
    pub failure: Option<Failure>,
    /// The keys that the command accessed. They are recorded only if the batch is audited and the
    /// command can [access undeclared keys](Command::accesses_undeclared_keys).
    pub accesses: KeyAccesses,
}

/// The reason why a command failed. A failed command has no effect, except in the case of
/// [`Failure::AfterWrites`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The caller lacks a permission on this key. The empty key stands for the whole keyspace.
    Denied(Key),
    /// The value has the wrong type, or is not a valid number.
    WrongValue,
    /// A size limit was exceeded.
    TooLarge,
    /// The command adds data, and the disk is full.
    DiskFull,
    /// The command adds data, and the keyspace has reached its quota.
    QuotaExceeded,
    /// The transaction was discarded, because a watched key had changed or another command failed.
    Discarded,
    /// A script returned an error after it had written keys.
    AfterWrites,
    /// The reply has this size, which exceeds the memory that the sender has set aside for it.
    NoReplyMemory(usize),
    /// The command writes, and the keyspace is read-only.
    ReadOnly,
    /// Any other error.
    Other,
}

impl Failure {
    /// Returns the error code that an equivalent key-value request would have.
    pub fn code(&self) -> &'static str {
        match self {
            Failure::Denied(_) => "permission_denied",
            Failure::WrongValue => "wrong_value",
            Failure::TooLarge => TOO_LARGE,
            Failure::ReadOnly => "read_only",
            Failure::DiskFull => "disk_full",
            Failure::QuotaExceeded => "quota_exceeded",
            Failure::Discarded => CONDITION_FAILED,
            Failure::NoReplyMemory(_) => OVERLOADED,
            Failure::AfterWrites | Failure::Other => INVALID_ARGUMENT,
        }
    }

    fn from_error(error: &CommandError) -> Failure {
        match error {
            CommandError::WrongType | CommandError::WrongValue(_) => Failure::WrongValue,
            CommandError::ReplyTooLarge { .. } | CommandError::SortWeightsTooLarge { .. } => {
                Failure::TooLarge
            }
            CommandError::Transaction(error) => match error {
                TransactionError::PermissionDenied { key, .. } => {
                    Failure::Denied(shorten_for_audit(key))
                }
                TransactionError::KeyspacePermissionDenied(_) => Failure::Denied(Key::default()),
                TransactionError::InvalidKeyLength { bytes: 1.., .. }
                | TransactionError::ValueTooLarge { .. }
                | TransactionError::WritesTooLarge { .. }
                | TransactionError::TooManyAuditedKeys { .. }
                | TransactionError::MemoryLimitExceeded { .. } => Failure::TooLarge,
                TransactionError::ReadOnly => Failure::ReadOnly,
                TransactionError::DiskFull => Failure::DiskFull,
                TransactionError::QuotaExceeded => Failure::QuotaExceeded,
                _ => Failure::Other,
            },
            _ => Failure::Other,
        }
    }

    fn size_bytes(&self) -> usize {
        if let Failure::Denied(key) = self { key.as_bytes().len() } else { 0 }
    }
}

impl UnitReport {
    /// Executes a command, and records its failure and key accesses under the index `position`.
    pub(crate) fn run(
        &mut self,
        context: &mut Context<'_, '_>,
        position: usize,
        arguments: &[Argument],
    ) -> CommandResult {
        if context.is_audited
            && (context.resolve)(arguments).is_ok_and(Command::accesses_undeclared_keys)
        {
            context.transaction.record_accesses();
        }
        let savepoint = context.transaction.savepoint();
        let result = context.run(arguments);
        let has_written = context.transaction.savepoint() != savepoint;
        let failure = match &result {
            Err(error) => Some(Failure::from_error(error)),
            Ok(RespValue::Error(_)) if has_written => Some(Failure::AfterWrites),
            Ok(RespValue::Error(_)) => Some(Failure::Other),
            Ok(_) => None,
        };
        let accesses = context.transaction.take_accesses();
        if failure.is_some() || accesses != KeyAccesses::default() {
            self.commands.push(CommandReport { position, failure, accesses });
        }
        result
    }

    /// Records that the unit was rolled back because of `error`.
    pub(crate) fn set_error(&mut self, error: &CommandError) {
        let failure = Failure::from_error(error);
        let is_command_error =
            self.commands.last().is_some_and(|last| last.failure.as_ref() == Some(&failure));
        self.set_rolled_back(if is_command_error { Failure::Discarded } else { failure });
    }

    /// Records that the unit was rolled back.
    pub(crate) fn set_rolled_back(&mut self, failure: Failure) {
        self.failure = Some(failure);
        for command in &mut self.commands {
            command.failure.take_if(|failure| *failure == Failure::AfterWrites);
        }
    }

    /// Returns whether there is nothing to report.
    pub(crate) fn is_empty(&self) -> bool {
        self.failure.is_none() && self.commands.is_empty()
    }

    /// Returns an upper bound on the size of the encoded report.
    pub(crate) fn size_bytes(&self) -> usize {
        const OVERHEAD_BYTES: usize = 32;
        let bytes = |failure: &Option<Failure>| {
            OVERHEAD_BYTES + failure.as_ref().map_or(0, Failure::size_bytes)
        };
        let commands = self
            .commands
            .iter()
            .map(|command| bytes(&command.failure) + command.accesses.size_bytes());
        if self.is_empty() { 0 } else { bytes(&self.failure) + commands.sum::<usize>() }
    }

    /// Returns the report for the command at index `position`, if there is one.
    pub fn command(&self, position: usize) -> Option<&CommandReport> {
        let index = self.commands.binary_search_by_key(&position, |command| command.position);
        self.commands.get(index.ok()?)
    }

    /// Returns the failure of the command at `position`, or `None` if it succeeded.
    pub fn failure_of(&self, position: usize) -> Option<&Failure> {
        let own = self.command(position).and_then(|command| command.failure.as_ref());
        own.or(self.failure.as_ref())
    }
}

#[cfg(test)]
mod tests;
