//! The arrival of a request that has waited behind others in a batch or a pipeline.

use std::time::Duration;

use coterie_core::types::Moment;
use tokio::task::futures::TaskLocalFuture;

tokio::task_local! {
    static ARRIVAL: Arrival;
}

/// When the node has read a request, and the timeout that started then.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    pub(super) time: Moment,
    pub(super) timeout: Duration,
}

/// Runs a request from a batch or a pipeline, whose `timeout` started when it arrived.
pub fn with_arrival_time<F: Future>(
    arrived_at: Moment,
    timeout: Duration,
    request: F,
) -> TaskLocalFuture<Arrival, F> {
    ARRIVAL.scope(Arrival { time: arrived_at, timeout }, request)
}

/// Returns the arrival of the current request, if it runs in [`with_arrival_time`].
pub(super) fn queued_arrival() -> Option<Arrival> {
    ARRIVAL.try_with(|arrival| *arrival).ok()
}
