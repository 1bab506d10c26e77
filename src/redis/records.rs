//! Describes Redis commands for the request metrics and the audit log.

use std::sync::Arc;

use coterie_core::cluster::access::Caller;
use coterie_core::collection::store::transaction::KeyLookups;
use coterie_node::context::audit::{
    OUTCOME_DENIED, OUTCOME_DONE, OUTCOME_FAILED, OUTCOME_PARTIAL, OUTCOME_UNKNOWN,
};
use coterie_node::service::Node;
use coterie_node::service::audit::CallPart;
use coterie_node::service::requests::rejections::RejectedRequest;
use coterie_node::telemetry::OperationKind;
use coterie_redis_engine::arguments::to_key;
use coterie_redis_engine::batch::{BatchReply, Unit};
use coterie_redis_engine::command::{Argument, Effect, KeySpec};
use coterie_redis_engine::reply::RespValue;
use coterie_redis_engine::report::Failure;
use coterie_redis_engine::route::Route;
use coterie_redis_engine::table;

use crate::admin_events::{AdminEvent, FLUSHDB};
use crate::errors::error_cause;

/// Describes and records the commands of one caller in one keyspace.
#[derive(Clone, Copy)]
pub(crate) struct Recorder<'a> {
    pub(crate) node: &'a Node,
    pub(crate) caller: &'a Arc<Caller>,
    pub(crate) keyspace: &'a str,
}

impl Recorder<'_> {
    /// Returns one part for each command that a call has executed, or for every command if the call
    /// has no reply. Units that the leader did not execute are omitted, because they are resent.
    pub(crate) fn describe_call(self, units: &[Unit], reply: Option<&BatchReply>) -> Vec<CallPart> {
        let needs_keys = reply.is_none() || self.node.audit.is_keyspace_audited(self.keyspace);
        let executed = reply.map_or(units.len(), |reply| reply.replies.len());
        let mut reports = reply.into_iter().flat_map(|reply| &reply.reports).peekable();
        let mut parts = Vec::with_capacity(executed);
        for (unit_position, unit) in units.iter().enumerate().take(executed) {
            let report = reports.next_if(|report| report.position == unit_position);
            for (position, arguments) in unit.commands().iter().enumerate() {
                let Some(command) = table::find(&arguments[0]) else { continue };
                let failure = report.and_then(|report| report.failure_of(position));
                let mut part = CallPart {
                    command: command.name,
                    writes: command.effect != Effect::Read,
                    error: failure.map(Failure::code),
                    is_partial: failure == Some(&Failure::AfterWrites),
                    ..CallPart::default()
                };
                if let Some(Failure::Denied(key)) = failure {
                    part.denied_key = Some(key.clone());
                }
                if needs_keys {
                    part.keys = command.key_arguments(arguments).map(to_key).collect();
                }
                if needs_keys && reply.is_some() && command.accesses_undeclared_keys() {
                    let own = report.and_then(|report| report.command(position));
                    let accesses = own.map(|own| own.accesses.clone()).unwrap_or_default();
                    part.accesses = Some(Box::new(accesses));
                }
                parts.push(part);
            }
        }
        parts
    }

    /// Counts the hits and misses of read-only commands.
    pub(crate) fn count_lookups(self, lookups: KeyLookups) {
        let metrics = &self.node.local.metrics;
        metrics.redis_key_hits.inc_by(lookups.hits);
        metrics.redis_key_misses.inc_by(lookups.misses);
    }

    /// Logs an event for each `FLUSHDB` that a transaction or script has run.
    pub(crate) fn log_nested_flushes(self, units: &[Unit], reply: &BatchReply) {
        for report in &reply.reports {
            // A top-level `FLUSHDB` is logged by the session.
            if let Some(Unit::Command(arguments)) = units.get(report.position)
                && table::find(&arguments[0]).is_some_and(|command| command.route != Route::Script)
            {
                continue;
            }
            for flush in report.commands.iter().filter(|command| command.accesses.writes_all_keys) {
                let event = AdminEvent::new(self.node, self.caller, self.keyspace, FLUSHDB);
                let Some(event) = event else { return };
                event.finish(match report.failure_of(flush.position) {
                    None => OUTCOME_DONE,
                    Some(Failure::AfterWrites) => OUTCOME_PARTIAL,
                    Some(Failure::Denied(_)) => OUTCOME_DENIED,
                    Some(_) => OUTCOME_FAILED,
                });
            }
        }
    }

    /// Logs an event for each `FLUSHDB` in the transactions of a call whose outcome is unknown.
    pub(crate) fn log_unconfirmed_flushes(self, units: &[Unit]) {
        let transactions = units.iter().filter(|unit| matches!(unit, Unit::Transaction { .. }));
        for arguments in transactions.flat_map(Unit::commands) {
            let event = AdminEvent::for_command(self.node, self.caller, self.keyspace, arguments);
            if let Some(event) = event {
                event.finish(OUTCOME_UNKNOWN);
            }
        }
    }

    /// Records that this node has rejected a command, if the command accesses keys.
    pub(crate) fn reject_command(self, arguments: &[Argument], error: &RespValue) {
        let command = table::find(&arguments[0]);
        let Some(command) = command.filter(|command| !matches!(command.keys, KeySpec::None)) else {
            return;
        };
        let mut rejected = self.describe(OperationKind::for_call(command.effect != Effect::Read));
        rejected.command = Some(command.name);
        if command.accepts_argument_count(arguments.len()) {
            rejected.keys = command.key_arguments(arguments).map(to_key).collect();
        }
        self.node.requests.record_rejection(rejected, error_cause(error).code);
    }

    /// Records that this node has rejected all commands of a unit, and returns `error`.
    pub(crate) fn reject_unit(self, unit: &Unit, error: RespValue) -> RespValue {
        unit.commands().iter().for_each(|arguments| self.reject_command(arguments, &error));
        error
    }

    /// Records that this node has rejected input without parsing it.
    pub(crate) fn reject_input(self, error: &RespValue) {
        let rejected = self.describe(OperationKind::Unparsed);
        self.node.requests.record_rejection(rejected, error_cause(error).code);
    }

    fn describe(self, operation: OperationKind) -> RejectedRequest {
        let rejected = RejectedRequest::new(operation, Some(Arc::clone(self.caller)));
        RejectedRequest { keyspace: Some(self.keyspace.into()), ..rejected }
    }
}
