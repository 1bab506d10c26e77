//! Converts the recorded client commands to operation histories, the input format of the
//! linearizability checkers.

use coterie_core::shard::command::{Action, Precondition, SetUpdate};
use coterie_core::shard::reply::TxnOpResult;
use coterie_core::types::Key;
use coterie_core::types::consistency::Consistency;
use coterie_test_support::linearizability::appends::{self, ListCall};
use coterie_test_support::linearizability::history::{Call, CasOutcome, Operation, Update, Value};

use super::history::{AttemptResult, CommandOutcome, RecordedCommand, StrongRequest};
use super::keys::is_list_key;
use crate::requests::RequestError;

/// The operations of a simulation run in the form that the linearizability checkers take: one
/// history for keys used as registers, and one for keys used as append-only lists.
#[derive(Debug, Default)]
pub(crate) struct LinearizabilityHistories {
    pub(crate) registers: Vec<Operation<Call>>,
    pub(crate) lists: Vec<Operation<ListCall>>,
    /// Descriptions of list values that could not be parsed.
    pub(crate) malformed: Vec<String>,
}

impl LinearizabilityHistories {
    /// Converts all commands except stale reads, which need not be linearizable.
    pub(crate) fn from_commands(commands: &[RecordedCommand]) -> LinearizabilityHistories {
        let mut histories = LinearizabilityHistories::default();
        for command in commands {
            let Some(command_outcome) = Some(command.outcome())
                .filter(|command_outcome| *command_outcome != CommandOutcome::NoEffect)
            else {
                continue;
            };
            match &command.request {
                StrongRequest::Read(_, Consistency::Stale { .. }) => {}
                StrongRequest::Read(key, _) => {
                    if let CommandOutcome::Completed(position, AttemptResult::Read(value)) =
                        command_outcome
                    {
                        histories.add_read(command, key, value, position.number);
                    }
                }
                StrongRequest::Write(operations) => {
                    histories.add_write(command, operations, &command_outcome)
                }
            }
        }
        histories
    }

    fn add_write(
        &mut self,
        command: &RecordedCommand,
        operations: &[(Key, Action)],
        command_outcome: &CommandOutcome,
    ) {
        if let [.., (key, Action::Put(value) | Action::Replace(value)), (_, Action::SetExpiry(_))] =
            operations
        {
            self.add_expiry(command, key, value);
        }
        match command_outcome {
            CommandOutcome::Completed(
                position,
                AttemptResult::Error(RequestError::ConditionFailed {
                    operation_index: index,
                    current,
                    ..
                }),
            ) => {
                // A command with a failed condition changes nothing and returns the key's current
                // value, so model it as a read. In general, that value could reflect an earlier
                // write in the same transaction. That cannot happen here, because the workload's
                // conditional commands never write a key before checking it.
                let Some((key, _)) = operations.get(*index) else { return };
                let value = current.as_ref().map(|current| current.value.clone());
                self.add_read(command, key, value.flatten(), position.number);
            }
            CommandOutcome::Completed(position, result_info) => {
                let AttemptResult::Written(_, results) = result_info else { return };
                self.add_operations(command, operations, Some(position.number), results);
            }
            CommandOutcome::Unknown => {
                self.add_operations(command, operations, None, &[]);
            }
            CommandOutcome::NoEffect => {}
        }
    }

    /// Adds the expiry of `value` to the register history. The expiry is modeled as a delete that
    /// applies only if the key still has that value. The delete never returns in the history, so
    /// the checker allows it to take effect at any later time.
    fn add_expiry(&mut self, command: &RecordedCommand, key: &Key, value: &Value) {
        let expect = Some(value.clone());
        let outcome = CasOutcome::Succeeded;
        let expiry = Call::CompareAndSet { expect, new: None, outcome };
        self.registers.push(history_operation(command, key, expiry, None));
    }

    /// Adds the operations of a command. A check and a following write of the same key become one
    /// compare-and-set.
    fn add_operations(
        &mut self,
        command: &RecordedCommand,
        operations: &[(Key, Action)],
        returned: Option<u64>,
        results: &[TxnOpResult],
    ) {
        let mut operations = operations.iter().enumerate().peekable();
        while let Some((number, (key, action))) = operations.next() {
            if let Action::Check(expect) = action
                && let Some((_, (_, write))) = operations.next_if(|(_, (next, _))| next == key)
            {
                let new = match write {
                    Action::Put(value) | Action::Replace(value) => Some(value.clone()),
                    Action::Delete => None,
                    other => unreachable!("simulated clients never send {other:?} after a check"),
                };
                let expect = value_required_by_precondition(expect);
                let call = Call::CompareAndSet { expect, new, outcome: CasOutcome::Succeeded };
                self.registers.push(history_operation(command, key, call, returned));
            } else {
                let result = results.get(number).cloned().unwrap_or_default();
                self.add_operation(command, key, action, returned.map(|at| (at, result)));
            }
        }
    }

    fn add_operation(
        &mut self,
        command: &RecordedCommand,
        key: &Key,
        action: &Action,
        result_info: Option<(u64, TxnOpResult)>,
    ) {
        let returned = result_info.as_ref().map(|(position, _)| *position);
        let call = match action {
            Action::Append(element) => return self.add_append(command, key, element, returned),
            Action::Put(value) => Call::Write(value.clone()),
            // A get-and-set with a known result is equivalent to a successful compare-and-set.
            Action::GetAndSet(value) => match result_info {
                Some((_, result)) => Call::CompareAndSet {
                    expect: result.previous,
                    new: Some(value.clone()),
                    outcome: CasOutcome::Succeeded,
                },
                None => Call::Write(value.clone()),
            },
            Action::Delete => Call::Delete,
            Action::Check(expect) if returned.is_some() => {
                Call::Read(value_required_by_precondition(expect))
            }
            Action::Add(by) | Action::BoundedAdd { by, .. } => {
                let result_info =
                    result_info.map(|(_, result)| Value::from(result.count.to_string()));
                Call::Update { change: Update::Add(*by), result: result_info }
            }
            Action::UpdateSet(SetUpdate { add, .. }) => {
                let element = add.first().map_or(&[][..], |element| element);
                let element = String::from_utf8_lossy(element).into_owned();
                Call::Update { change: Update::Insert(element), result: None }
            }
            Action::Check(_) | Action::SetExpiry(_) | Action::SetTtl(_) => return,
            other => unreachable!("simulated clients never send {other:?}"),
        };
        self.registers.push(history_operation(command, key, call, returned));
    }

    fn add_append(
        &mut self,
        command: &RecordedCommand,
        key: &Key,
        element: &Value,
        returned: Option<u64>,
    ) {
        match appends::decode(element).as_deref() {
            Ok([element]) => {
                let call = ListCall::Append(*element);
                self.lists.push(history_operation(command, key, call, returned));
            }
            other => self.malformed.push(format!("{key}: malformed element {other:?}")),
        }
    }

    fn add_read(
        &mut self,
        command: &RecordedCommand,
        key: &Key,
        value: Option<Value>,
        returned: u64,
    ) {
        if !is_list_key(key) {
            let call = Call::Read(value);
            return self.registers.push(history_operation(command, key, call, Some(returned)));
        }
        match appends::decode(&value.unwrap_or_default()) {
            Ok(elements) => {
                let call = ListCall::Read(elements);
                self.lists.push(history_operation(command, key, call, Some(returned)));
            }
            Err(problem) => self.malformed.push(format!("{key}: {problem}")),
        }
    }
}

fn value_required_by_precondition(expect: &Precondition) -> Option<Value> {
    match expect {
        Precondition::Value(value) => Some(value.clone()),
        Precondition::Absent => None,
        other => unreachable!("simulated clients never expect {other:?}"),
    }
}

/// Builds an operation for the linearizability checker from a recorded command.
fn history_operation<C>(
    command: &RecordedCommand,
    key: &Key,
    call: C,
    returned: Option<u64>,
) -> Operation<C> {
    let client = command.client as u64;
    let invoked = command.invoked_at().number;
    Operation { client, key: key.to_string(), call, invoked, returned }
}
