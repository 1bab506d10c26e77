//! The way of every request through a node: its keyspace is resolved, its sender's rights and its
//! limits are checked, it is served by a quorum or by a Raft group, and it is accounted for.
//!
//! The coordinator of a request keeps to the limits that the system group sets for a keyspace on
//! each node, before it sends anything. A keyspace without limits costs a look at one flag.

use std::sync::Arc;
use std::time::Duration;

use crate::net::budget::ByteShare;
use crate::node::context::audit::Deed;
use crate::node::context::traces::RequestSpan;
use crate::node::raft::strong::{TRANSACTION_BYTES_MAX, check_outcome, check_room};
use crate::node::raft::system::QUESTION_TIME;
use crate::node::service::{Attached, Node};
use crate::protocol::access::Demand;
use crate::protocol::admission::{Cost, UsedUp};
use crate::protocol::kv::{Operation, Reply, Request, RequestError, RequestOptions};
use crate::protocol::system::keyspace::{DEFAULT_NAME, Keyspace, Mode};
use crate::telemetry;
use crate::types::{Epoch, Key, KeyspaceId, Moment};

/// The keyspace that a request names.
pub(crate) enum Target {
    /// A leaderless one: its replicas are asked, as many as the request says.
    Quorum(KeyspaceId),
    /// A strong one: the groups of its partitions are asked.
    Strong(Keyspace),
}

impl Target {
    pub(crate) fn keyspace(&self) -> KeyspaceId {
        match self {
            Target::Quorum(keyspace) => *keyspace,
            Target::Strong(keyspace) => keyspace.id,
        }
    }

    pub(crate) fn mode(&self) -> Mode {
        match self {
            Target::Quorum(_) => Mode::Quorum,
            Target::Strong(_) => Mode::Strong,
        }
    }
}

impl Node {
    /// Serves a request for keys.
    ///
    /// # Errors
    /// Any [`RequestError`]; its outcome says what is known of the effect.
    pub async fn call(&self, request: Request) -> Result<Reply, RequestError> {
        let counted =
            (telemetry::Operation::of(&request.operation), request.options.keyspace.clone());
        let (_, writes) = request.reads_and_writes();
        let deed = self.deed(counted.0, writes, &request.options, || request.keys());
        let began = self.local.env.now();
        let outcome = if let Some(span) = self.span(counted.0, &request.options) {
            Box::pin(span.around(self.serve(request))).await
        } else {
            self.serve(request).await
        };
        self.finish(counted, (began, deed), outcome)
    }

    async fn serve(&self, mut request: Request) -> Result<Reply, RequestError> {
        let attached = self.attached()?;
        request.each_sent(|key, value_bytes| self.check_sizes(key, value_bytes))?;
        let (target, _epoch) = self.resolve(attached, &mut request.options).await?;
        request.check_mode(request.options.keyspace_name(), target.mode())?;
        let id = target.keyspace();
        self.permit_keys(attached, &target, &request)?;
        let _until_it_is_done = self.admit(&target, &request)?;
        let reply = match target {
            // In a box each, as the future of a request is copied several times before it begins.
            Target::Quorum(keyspace) => {
                Box::pin(attached.coordinator.serve(keyspace, request)).await?
            }
            Target::Strong(keyspace) => {
                self.check_steps(&request.operation)?;
                let topology = attached.topology.load();
                Box::pin(self.strong(attached, &topology.ring, &keyspace).serve(request)).await?
            }
        };
        if let Some(value) = &reply.value {
            self.charge_value(id, value.len());
        }
        Ok(reply)
    }

    /// The span of a request that begins now, if it is traced.
    pub(crate) fn span(
        &self,
        operation: telemetry::Operation,
        options: &RequestOptions,
    ) -> Option<Box<RequestSpan>> {
        self.local.tracer.as_ref()?.begin_request(operation, options)
    }

    /// Counts a finished request, and has the audit log tell of it.
    pub(crate) fn finish<T>(
        &self,
        (operation, keyspace): (telemetry::Operation, Option<Arc<str>>),
        (began, deed): (Moment, Option<Box<Deed>>),
        outcome: Result<T, RequestError>,
    ) -> Result<T, RequestError> {
        let took = self.local.env.now().since(began);
        let error = outcome.as_ref().err();
        self.local.metrics.requests.count(keyspace.as_deref(), operation, error, took);
        if let Some(mut deed) = deed {
            deed.end(error);
        }
        outcome
    }

    fn check_sizes(&self, key: &Key, value_bytes: usize) -> Result<(), RequestError> {
        let limits = &self.config.limits;
        self.check_key(key.as_bytes())?;
        let limit = "value_bytes_max";
        let max = limits.value_bytes_max;
        if value_bytes > max {
            return Err(RequestError::TooLarge { limit, max, got: value_bytes });
        }
        if value_bytes >= self.local.live.value_bytes_warn.get() {
            tracing::warn!(%key, value_bytes, "a large value slows its partition down");
        }
        Ok(())
    }

    /// Refuses a key that is empty or too large.
    pub(crate) fn check_key(&self, key: &[u8]) -> Result<(), RequestError> {
        let limit = "key_bytes_max";
        let max = self.config.limits.key_bytes_max;
        let got = key.len();
        match got {
            0 => Err(RequestError::invalid("key", "is empty; a key has at least one byte")),
            got if got > max => Err(RequestError::TooLarge { limit, max, got }),
            _ => Ok(()),
        }
    }

    /// Counts a request for keys of a keyspace, and lets it through unless the keyspace has used up
    /// what this node may do for it, or the node holds too many bytes of requests.
    fn admit(&self, target: &Target, request: &Request) -> Result<Option<ByteShare>, RequestError> {
        let keyspace = target.keyspace();
        // The clock is read only for those who want to know: most requests go by.
        let now = || self.local.env.now();
        let mut cost = Cost { operations: 0, bytes: 0 };
        request.each_sent(|key, value_bytes| {
            self.local.hot_keys.note(keyspace, key, now);
            let Cost { operations, bytes } = cost_of(key, value_bytes);
            cost = Cost { operations: cost.operations + operations, bytes: cost.bytes + bytes };
            Ok::<(), RequestError>(())
        })?;
        let values = &self.local.admission.values;
        let full = RequestError::Overloaded { limit: "pending_bytes_max", max: values.0.bytes_max };
        // A group has a value as a command, and once more as a row.
        let bytes = cost.bytes * if target.mode() == Mode::Strong { 2 } else { 1 };
        let held = values.hold(usize::try_from(bytes).unwrap_or(usize::MAX)).or(Err(full))?;
        self.pay(keyspace, cost, &request.options)?;
        Ok(held)
    }

    /// Has a keyspace pay for what is about to be done.
    pub(crate) fn pay(
        &self,
        keyspace: KeyspaceId,
        cost: Cost,
        options: &RequestOptions,
    ) -> Result<(), RequestError> {
        self.local.meters.admit(keyspace, cost, || self.local.env.now()).map_err(|refused| {
            let UsedUp { limit, max, sent, retry_after } = refused;
            let keyspace = options.keyspace_name().to_owned();
            RequestError::RateLimited { keyspace, limit, max, sent, retry_after }
        })
    }

    /// Has a keyspace pay for the value that a read has brought.
    pub(crate) fn charge_value(&self, keyspace: KeyspaceId, value_bytes: usize) {
        let cost = Cost { operations: 0, bytes: value_bytes as u64 };
        self.local.meters.charge(keyspace, cost, || self.local.env.now());
    }

    fn check_steps(&self, operation: &Operation) -> Result<(), RequestError> {
        let Operation::Transact(steps) = operation else { return Ok(()) };
        check_outcome(steps, self.config.limits.value_bytes_max, TRANSACTION_BYTES_MAX)?;
        check_room(steps, &self.local.health, self.local.identity.node_id())
    }

    /// Finds the keyspace that a request names. A node hears of keyspaces as it applies what the
    /// system group has decided, which others may have done a moment before it, so it asks for a
    /// name that it does not know: whoever was told that a keyspace was made can use it on every
    /// node. Names that nobody knows cost the leader of the system group one question at a time
    /// from each node.
    ///
    /// The wait is taken off the request's time. The epoch is to be kept until the request is over:
    /// nodes that leave wait for it.
    ///
    /// # Errors
    /// [`RequestError::UnknownKeyspace`]; [`RequestError::NotServing`] when neither this node knows
    /// the name nor the system group says whether there is such a keyspace.
    pub(crate) async fn resolve(
        &self,
        attached: &Attached,
        options: &mut RequestOptions,
    ) -> Result<(Target, Arc<Epoch>), RequestError> {
        let epoch = attached.members.epochs.begin();
        if attached.groups.gateway.is_guarded() {
            // Strangers learn nothing about keyspaces, and cost the system group nothing.
            self.permit(options.caller.as_deref(), Demand::Known)?;
        }
        match attached.target(options.keyspace_name()) {
            Err(RequestError::UnknownKeyspace { .. }) => {}
            known => return Ok((known?, epoch)),
        }
        options.timeout = Some(Box::pin(self.hear_of_keyspace(attached, options)).await?);
        Ok((attached.target(options.keyspace_name())?, epoch))
    }

    /// Waits until this node has heard of a keyspace, or there is none; the time that the request
    /// has left then.
    async fn hear_of_keyspace(
        &self,
        attached: &Attached,
        options: &RequestOptions,
    ) -> Result<Duration, RequestError> {
        let name = options.keyspace_name();
        let began = self.local.env.now();
        let deadline = began + attached.coordinator.timeout(options.timeout);
        let answered = tokio::select! { biased;
            answered = attached.ask_for_keyspace(name) => answered,
            () = self.local.env.sleep_until(deadline.min(began + QUESTION_TIME)) => None,
        };
        let unknown = || {
            RequestError::not_serving(format!(
                "this node has not heard of a keyspace {name:?}, and the system group does not say \
                 whether there is one"
            ))
        };
        answered.ok_or_else(unknown)?;
        Ok(deadline.since(self.local.env.now()))
    }
}

/// The cost of a request for a key, with the bytes of the value that it brings along.
pub(crate) fn cost_of(key: &Key, value_bytes: usize) -> Cost {
    Cost { operations: 1, bytes: (key.0.len() + value_bytes) as u64 }
}

impl Attached {
    /// The keyspace of that name, as far as this node has heard.
    ///
    /// # Errors
    /// [`RequestError::UnknownKeyspace`]; [`RequestError::NotServing`] where it has heard of none.
    pub(crate) fn target(&self, name: &str) -> Result<Target, RequestError> {
        if name == DEFAULT_NAME {
            return Ok(Target::Quorum(KeyspaceId::DEFAULT));
        }
        let unheard = || RequestError::not_serving("this node has not heard of the keyspaces yet");
        let state = self.groups.gateway.system().ok_or_else(unheard)?;
        match state.keyspace_named(name) {
            None => Err(RequestError::UnknownKeyspace { name: name.to_owned() }),
            Some(keyspace) if keyspace.mode == Mode::Quorum => Ok(Target::Quorum(keyspace.id)),
            Some(keyspace) => Ok(Target::Strong(keyspace.clone())),
        }
    }

    /// Returns once this node has heard of a keyspace, or there is none; `None` where nobody says.
    async fn ask_for_keyspace(&self, name: &str) -> Option<()> {
        let decided = self.groups.system.decided().await?;
        if let Some(keyspace) = decided.keyspace_named(name) {
            // The topology follows the state, which says what the name stands for.
            self.topology.until(|topology| topology.has_heard_of(keyspace.id)).await;
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;

    use super::*;

    fn room<F: Future>(_: impl FnOnce(&'static Node, Request) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn a_request_under_way_takes_little_room() {
        // It is copied several times before it begins. What is rarely done is to be boxed.
        let bytes = room(|node, request| node.call(request));
        assert!(bytes <= 3_100, "{bytes}");
    }
}
