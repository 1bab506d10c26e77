//! Runs in which an operator acts on the cluster, in addition to the faults.
//!
//! The operator performs random [actions](scenario::Action), one after another. It retries each
//! until it succeeds, but does not wait for the data transfers that follow, so these overlap with
//! the next actions. A client meanwhile uses the keyspaces that the operator manages.

mod backing_up;
mod datasets;
mod membership;
mod operator;
mod restarts;
mod rollbacks;
pub(crate) mod scenario;

pub(crate) use operator::Operator;
