//! Commands on keys as plans: steps for the node, and how the reply follows from their results.

use bytes::Bytes;

use crate::api::redis::reply::Value;
use crate::protocol::group::command::Action;
use crate::protocol::group::reply::StepResult;
use crate::types::Key;

pub(crate) type Steps = Vec<(Key, Action)>;

/// A change of one key, or a look at it; or several of them that are done together or not at all.
pub(crate) struct Plan {
    pub(crate) steps: Steps,
    /// Whether its steps are all that it is about, so that they can be done with others.
    pub(crate) is_whole: bool,
    /// Says what follows the steps, by the result of the first.
    pub(crate) then: Box<Then>,
    /// The reply where a condition among the steps does not hold.
    pub(crate) otherwise: Value,
}

/// More steps, or the reply. Both hold only while the key is as it was found.
type Then = dyn Fn(&StepResult) -> Result<Plan, Value> + Send + Sync;

impl Plan {
    pub(crate) fn new(
        steps: Steps,
        reply: impl Fn(&StepResult) -> Value + Send + Sync + 'static,
    ) -> Plan {
        let then = Box::new(move |result: &StepResult| Err(reply(result)));
        Plan { steps, is_whole: true, then, otherwise: Value::Nothing }
    }

    /// Looks at a key before it is known what is to be done.
    pub(crate) fn look(
        key: Key,
        then: impl Fn(&StepResult) -> Result<Plan, Value> + Send + Sync + 'static,
    ) -> Plan {
        let steps = vec![(key, Action::Read)];
        let then = Box::new(then);
        Plan { steps, is_whole: false, then, otherwise: Value::Nothing }
    }

    /// Whether a read of one key is all of it.
    pub(crate) fn only_reads(&self) -> bool {
        self.is_whole && matches!(&*self.steps, [(_, Action::Read)])
    }

    /// The reply once the steps are done, if no more are to follow.
    pub(crate) fn reply(&self, result: &StepResult) -> Value {
        (self.then)(result).err().unwrap_or(Value::Nothing)
    }
}

/// Reads the arguments of a command, its name first; the time is in Unix milliseconds.
pub(crate) type Prepare = fn(&[Bytes], u64) -> Prepared;

/// A command for the node, or the reply to one that needs no node.
pub(crate) type Prepared = Result<Job, Value>;

/// A command: its plans, each in one partition, and what makes one reply of theirs.
pub(crate) struct Job {
    pub(crate) plans: Vec<Plan>,
    pub(crate) join: Join,
}

pub(crate) type Join = fn(Vec<Value>) -> Value;

impl From<Plan> for Job {
    fn from(plan: Plan) -> Job {
        Job { plans: vec![plan], join: |mut replies| replies.pop().unwrap_or(Value::Nothing) }
    }
}

/// The reply to a command by those of its plans; the first error, if there is one.
pub(crate) fn joined(join: Join, mut replies: Vec<Value>) -> Value {
    match replies.iter().position(|reply| matches!(reply, Value::Error(_))) {
        Some(at) => replies.swap_remove(at),
        None => join(replies),
    }
}
