//! Peer requests: outgoing calls, reply routing, and incoming requests that must be deferred.

pub(crate) mod calls;
pub(crate) mod deferred_requests;
pub(crate) mod pending;
pub(crate) mod silence;
