//! Commands whose effect depends on what they find, tried on copies of their keys.
//!
//! In Redis, a command of a transaction that fails keeps no other from being done. A strong
//! keyspace does all steps or none. So what its replicas would do is done here on copies: it tells
//! the reply to each command, and which steps are to be done. They are done together, as long as
//! the keys are as they were.

use std::collections::BTreeMap;
use std::convert::Infallible;

use crate::api::redis::plan::{Plan, Steps};
use crate::api::redis::reply::Value;
use crate::protocol::group::WriteRefusal;
use crate::protocol::group::command::{Action, Step};
use crate::protocol::group::machine::rehearse;
use crate::protocol::group::reply::{Reply, StepResult};
use crate::protocol::group::stored::{Rows, Stored};
use crate::types::{Key, KeyspaceId, Timestamp};

/// Copies of some keys, and the bounds within which they change.
pub(crate) struct Rehearsal {
    pub(crate) copies: BTreeMap<Key, Stored>,
    pub(crate) keyspace: KeyspaceId,
    pub(crate) now_ms: u64,
    pub(crate) value_bytes_max: usize,
}

impl Rows for Rehearsal {
    type Error = Infallible;

    fn stored(&self, _keyspace: KeyspaceId, key: &Key) -> Result<Option<Stored>, Infallible> {
        Ok(self.copies.get(key).cloned())
    }
}

impl Rehearsal {
    /// The reply to a command. Adds what it changes to the steps that are to be done.
    pub(crate) fn play(&mut self, plan: &Plan, to_do: &mut Steps) -> Value {
        let result = match self.take(&plan.steps) {
            Ok(results) => results.into_iter().next().unwrap_or_default(),
            Err(WriteRefusal::ConditionFailed { .. }) => return plan.otherwise.clone(),
            Err(WriteRefusal::WrongValue { problem, .. }) => return problem.into(),
            Err(other) => return Value::error(format!("ERR {other}")),
        };
        let changes = plan.steps.iter().filter(|(_, action)| !action.only_looks());
        to_do.extend(changes.cloned());
        match (plan.then)(&result) {
            Ok(next) => self.play(&next, to_do),
            Err(reply) => reply,
        }
    }

    fn take(&mut self, steps: &[(Key, Action)]) -> Result<Vec<StepResult>, WriteRefusal> {
        let step = |(key, action): &(Key, Action)| Step {
            keyspace: self.keyspace,
            key: key.clone(),
            action: action.clone(),
        };
        let steps: Vec<Step> = steps.iter().map(step).collect();
        // What is written here is later than what was found.
        let newest = self.copies.values().map(|stored| stored.modified).max();
        let revision = newest.unwrap_or_default().next(Timestamp::from_wall_ms(self.now_ms));
        let Ok((reply, rows)) = rehearse(&steps, &*self, revision, self.value_bytes_max as u64);
        for row in rows {
            let stored = Stored::from_record(&row.record);
            self.copies.insert(row.key, stored.expect("invariant: the machine made the record"));
        }
        match reply {
            Reply::Written { results, .. } => Ok(results),
            Reply::Refused(refusal) => Err(refusal),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::api::redis::plan::joined;
    use crate::api::redis::table::{Run, find};
    use crate::types::{Expiry, Revision};

    const NOW_MS: u64 = 1_000_000;

    fn value(text: &str, expires_ms: Option<u64>) -> Stored {
        let modified = Revision(Timestamp::from_wall_ms(NOW_MS + 5).0);
        Stored {
            created: modified,
            modified,
            value: Some(Bytes::copy_from_slice(text.as_bytes())),
            is_set: text.starts_with('['),
            expires_at: expires_ms.map(Expiry),
        }
    }

    fn rehearsal() -> Rehearsal {
        let held = [
            ("five", value("5", None)),
            ("word", value("word", Some(NOW_MS + 10_000))),
            ("set", value(r#"["a","b"]"#, None)),
        ];
        let copies = held.map(|(key, stored)| (Key::from(key), stored)).into();
        Rehearsal { copies, keyspace: KeyspaceId(7), now_ms: NOW_MS, value_bytes_max: 100 }
    }

    fn played(rehearsal: &mut Rehearsal, text: &str) -> (Value, usize) {
        let arguments: Vec<Bytes> =
            text.split(' ').map(|it| Bytes::copy_from_slice(it.as_bytes())).collect();
        let mut to_do = Steps::new();
        let Ok(Run::Node(prepare)) = find(&arguments).map(|command| command.run) else {
            panic!("{text} is no command on keys")
        };
        let job = match prepare(&arguments, NOW_MS) {
            Ok(job) => job,
            Err(reply) => return (reply, 0),
        };
        let replies = job.plans.iter().map(|plan| rehearsal.play(plan, &mut to_do)).collect();
        (joined(job.join, replies), to_do.len())
    }

    #[test]
    fn each_command_sees_what_those_before_it_did() {
        let text = |it: &'static str| Value::text(it);
        let number = Value::Number;
        let cases: [(&str, Value, usize); 29] = [
            ("INCR five", number(6), 1),
            ("DECRBY five 2", number(4), 1),
            ("INCR word", Value::no_integer(), 0),
            ("INCR set", Value::wrong_type(), 0),
            ("SET word b NX", Value::Nothing, 0),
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
            ("GETDEL word", Value::Nothing, 0),
            ("SETNX word c", number(1), 1),
            ("MSETNX other 1 word 2", number(0), 0),
            ("INCRBYFLOAT five 0.5", text("4.5"), 1),
            ("SET set b GET", Value::wrong_type(), 0),
            ("MGET five no", Value::List(vec![text("4.5"), Value::Nothing]), 0),
            ("MGET set", Value::List(vec![Value::Nothing]), 0),
            ("SADD set b c", number(1), 1),
            ("SMISMEMBER set c d", Value::List(vec![number(1), number(0)]), 0),
            ("SREM set a b c", number(3), 1),
            ("TYPE set", Value::Word("none"), 0),
            ("EXPIRE five -1", number(1), 1),
            ("DEL five word word no", number(1), 4),
        ];
        let mut rehearsal = rehearsal();
        for (text, reply, steps) in cases {
            assert_eq!(played(&mut rehearsal, text), (reply, steps), "{text}");
        }
    }
}
