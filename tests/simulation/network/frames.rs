//! A fault-free mode of the network that batches and encodes messages as a real connection does.

use std::sync::Arc;
use std::time::Duration;

use coterie_core::types::NodeId;
use coterie_net::in_memory::{InMemoryReceiver, peer_stream};
use coterie_net::transport::Inbox;

use super::Network;
use crate::scheduler::Scheduler;

/// How long a link collects messages before it delivers them in one frame.
const FRAME_DELAY: Duration = Duration::from_millis(1);

impl Network {
    /// Sends all later messages in encoded frames. Those messages are neither traced nor subject to
    /// faults, and the network itself allocates nothing for them.
    ///
    /// Every node must be running, and must not be restarted afterward.
    pub(crate) fn switch_to_frames(&self) {
        let mut state = self.state.lock();
        let machines = state.interfaces.len();
        for from in 0..machines {
            for to in (0..machines).filter(|to| *to != from) {
                let id = |machine: usize| state.interfaces[machine].node_id.expect("node has run");
                let node = state.interfaces[to].running.as_ref().expect("node is running");
                let (sender, receiver) = peer_stream(id(to));
                let scheduler = self.scheduler.clone();
                // The task is dropped with the runtime at the end of the run.
                tokio::spawn(deliver_frames(scheduler, id(from), receiver, node.inbox.clone()));
                state.framed.insert((from, to), sender);
            }
        }
    }

    /// Returns the number of messages that have been sent since [`Network::switch_to_frames`].
    pub(crate) fn framed_message_count(&self) -> u64 {
        self.state.lock().framed_messages
    }
}

async fn deliver_frames(
    scheduler: Arc<Scheduler>,
    from: NodeId,
    mut receiver: InMemoryReceiver,
    inbox: Arc<dyn Inbox>,
) {
    loop {
        receiver.ready().await;
        scheduler.sleep(FRAME_DELAY).await;
        inbox.on_messages(from, receiver.receive_frame());
    }
}
