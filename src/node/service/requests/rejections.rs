//! Tracks requests that a protocol server rejects before they reach a service, because they are
//! malformed or too large to receive.
//!
//! Parsing can fail in many places, including inside the gRPC library. Instead of recording the
//! failure at each of those places, a server runs the whole handler in [`track_handler`]. If the
//! handler fails and the admission path has not recorded the request, the server records it.

use std::cell::RefCell;
use std::sync::Arc;

use coterie_core::cluster::access::Caller;
use coterie_core::cluster::system::keyspace::DEFAULT_KEYSPACE_NAME;
use coterie_core::cluster::system::rejection::MAX_NAME_BYTES;
use coterie_core::types::{Key, SmallBytes};

use crate::telemetry::OperationKind;

tokio::task_local! {
    static PROGRESS: RefCell<HandlerProgress>;
}

/// The known parts of a request that was rejected before it reached a service.
#[derive(Clone, Debug)]
pub struct RejectedRequest {
    /// The name of the request in metrics and the audit log.
    pub operation: OperationKind,
    /// The name of the Redis command, if the request is one.
    pub command: Option<&'static str>,
    /// The name of the keyspace, or `None` if it is not known.
    pub keyspace: Option<Arc<str>>,
    /// The keys that the request names, as far as they are known.
    pub keys: Vec<Key>,
    /// The credentials of the caller.
    pub caller: Option<Arc<Caller>>,
}

impl RejectedRequest {
    /// Describes a request whose keyspace and keys are not known.
    pub fn new(operation: OperationKind, caller: Option<Arc<Caller>>) -> RejectedRequest {
        RejectedRequest { operation, command: None, keyspace: None, keys: Vec::new(), caller }
    }
}

/// The state that [`track_handler`] collects while a handler runs.
#[derive(Debug, Default)]
pub struct HandlerProgress {
    /// Whether the request has been recorded in the metrics and the audit log.
    pub is_recorded: bool,
    /// The keyspace name. It is stored inline, so that a valid request needs no allocation.
    keyspace: Option<SmallBytes>,
}

impl HandlerProgress {
    /// Returns the keyspace that the handler passed to [`note_keyspace`].
    pub fn keyspace(&self) -> Option<Arc<str>> {
        self.keyspace.as_ref().map(|name| String::from_utf8_lossy(name).into())
    }
}

/// Runs the handler of one request, and returns its output with the collected [`HandlerProgress`].
pub async fn track_handler<F: Future + Unpin>(handler: F) -> (F::Output, HandlerProgress) {
    let tracked = async {
        let output = handler.await;
        (output, PROGRESS.with(RefCell::take))
    };
    PROGRESS.scope(RefCell::default(), tracked).await
}

/// Stores the keyspace of the current handler's request. An empty name selects the default
/// keyspace. Does nothing outside of [`track_handler`].
pub fn note_keyspace(name: &str) {
    let name = if name.is_empty() { DEFAULT_KEYSPACE_NAME } else { name };
    let keyspace = (name.len() <= MAX_NAME_BYTES).then(|| SmallBytes::new(name.as_bytes()));
    let _not_tracked = PROGRESS.try_with(|progress| progress.borrow_mut().keyspace = keyspace);
}

/// Marks the current handler's request as recorded.
pub(super) fn mark_recorded() {
    let _not_tracked = PROGRESS.try_with(|progress| progress.borrow_mut().is_recorded = true);
}
