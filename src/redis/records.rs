//! Describes Redis commands for the request metrics and the audit log.

use std::sync::Arc;

use coterie_core::cluster::access::Caller;
use coterie_node::service::Node;
use coterie_node::service::requests::rejections::RejectedRequest;
use coterie_node::telemetry::OperationKind;
use coterie_redis_engine::arguments::to_key;
use coterie_redis_engine::batch::Unit;
use coterie_redis_engine::command::{Argument, Effect, KeySpec};
use coterie_redis_engine::reply::RespValue;
use coterie_redis_engine::table;

use crate::errors::error_code;

/// Records the commands of one caller in one keyspace that the admission path does not see.
#[derive(Clone, Copy)]
pub(crate) struct Recorder<'a> {
    pub(crate) node: &'a Node,
    pub(crate) caller: &'a Arc<Caller>,
    pub(crate) keyspace: &'a str,
}

impl Recorder<'_> {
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
        self.node.requests().record_rejection(rejected, error_code(error));
    }

    /// Records that this node has rejected all commands of a unit, and returns `error`.
    pub(crate) fn reject_unit(self, unit: &Unit, error: RespValue) -> RespValue {
        unit.commands().iter().for_each(|arguments| self.reject_command(arguments, &error));
        error
    }

    /// Records that this node has rejected input without parsing it.
    pub(crate) fn reject_input(self, error: &RespValue) {
        let rejected = self.describe(OperationKind::Unparsed);
        self.node.requests().record_rejection(rejected, error_code(error));
    }

    fn describe(self, operation: OperationKind) -> RejectedRequest {
        let rejected = RejectedRequest::new(operation, Some(Arc::clone(self.caller)));
        RejectedRequest { keyspace: Some(self.keyspace.into()), ..rejected }
    }
}
