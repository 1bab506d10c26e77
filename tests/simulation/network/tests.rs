use coterie_core::message::{RequestId, WriteAck, WriteReply};

use super::*;

/// An inbox that records the events it receives.
#[derive(Default)]
struct RecordingInbox {
    events: Mutex<Vec<String>>,
}

impl RecordingInbox {
    fn events(&self) -> Vec<String> {
        self.events.lock().clone()
    }
}

impl Inbox for RecordingInbox {
    fn on_messages(&self, from: NodeId, messages: Vec<Message>) {
        self.events.lock().extend(messages.iter().map(|_| format!("message from {}", from.0)));
    }

    fn on_connected(&self, peer: NodeId) {
        self.events.lock().push(format!("up {}", peer.0));
    }

    fn on_disconnected(&self, peer: NodeId) {
        self.events.lock().push(format!("down {}", peer.0));
    }
}

struct ConnectedMachines {
    scheduler: Arc<Scheduler>,
    network: Arc<Network>,
    inboxes: [Arc<RecordingInbox>; 2],
    transports: [Arc<dyn Transport>; 2],
}

fn sample_message() -> Message {
    let request = RequestId(1);
    let outcome = Ok(WriteAck::default());
    Message::WriteReply(WriteReply { request, outcome })
}

/// Returns connected machines 0 and 1, with node IDs 10 and 11.
async fn connected_pair() -> ConnectedMachines {
    let scheduler = Scheduler::start();
    let trace = Arc::new(Trace::new(false));
    let network = Network::new(scheduler.clone(), trace, 2, SimRng::new(1));
    let inboxes = [Arc::<RecordingInbox>::default(), Arc::<RecordingInbox>::default()];
    let transports = [0, 1].map(|machine| {
        network.attach(machine, NodeId(10 + machine as u64), inboxes[machine].clone())
    });
    transports[0].set_peers(&[(NodeId(11), "10.0.0.2:1".parse().unwrap())]);
    scheduler.sleep(Duration::from_secs(1)).await;
    ConnectedMachines { scheduler, network, inboxes, transports }
}

#[tokio::test(start_paused = true)]
async fn message_reaches_connected_peer() {
    let pair = connected_pair().await;
    assert!(pair.transports[1].is_connected(NodeId(10)));
    pair.transports[0].send(NodeId(11), TrafficClass::Client, sample_message()).unwrap();
    pair.scheduler.sleep(Duration::from_millis(10)).await;
    assert_eq!(pair.inboxes[1].events(), ["up 10", "message from 10"]);
}

#[tokio::test(start_paused = true)]
async fn blocked_link_drops_messages_until_disconnect_is_detected() {
    let pair = connected_pair().await;
    pair.network.set_link_blocked(0, 1, true);
    assert!(
        pair.transports[0].send(NodeId(11), TrafficClass::Client, sample_message()).is_ok(),
        "the partition is not detected yet"
    );
    pair.scheduler.sleep(Duration::from_secs(5)).await;
    let result = pair.transports[0].send(NodeId(11), TrafficClass::Client, sample_message());
    assert_eq!(result, Err(SendError::NotConnected { to: NodeId(11) }));
    pair.network.set_link_blocked(0, 1, false);
    pair.scheduler.sleep(Duration::from_secs(1)).await;
    assert_eq!(pair.inboxes[1].events(), ["up 10", "down 10", "up 10"]);
}

#[tokio::test(start_paused = true)]
async fn process_exit_disconnects_peers() {
    let pair = connected_pair().await;
    pair.network.detach(1);
    pair.scheduler.sleep(Duration::from_secs(5)).await;
    assert_eq!(pair.inboxes[0].events(), ["up 11", "down 11"]);
    assert!(pair.transports[1].send(NodeId(10), TrafficClass::Client, sample_message()).is_err());
}

#[tokio::test(start_paused = true)]
async fn paused_machine_receives_buffered_messages() {
    let pair = connected_pair().await;
    pair.network.set_paused(1, true);
    pair.transports[0].send(NodeId(11), TrafficClass::Client, sample_message()).unwrap();
    pair.scheduler.sleep(Duration::from_millis(100)).await;
    assert_eq!(pair.inboxes[1].events(), ["up 10"]);
    pair.network.set_paused(1, false);
    assert_eq!(pair.inboxes[1].events(), ["up 10", "message from 10"]);
}

#[tokio::test(start_paused = true)]
async fn messages_are_lost_and_duplicated_at_configured_rates() {
    let pair = connected_pair().await;
    let conditions = |loss_per_mille, duplicate_per_mille| NetworkConditions {
        loss_per_mille,
        duplicate_per_mille,
        ..NetworkConditions::default()
    };
    for (setting, arrived) in [(conditions(1000, 0), 1), (conditions(0, 1000), 3)] {
        pair.network.set_conditions(setting);
        pair.transports[0].send(NodeId(11), TrafficClass::Client, sample_message()).unwrap();
        pair.scheduler.sleep(Duration::from_millis(10)).await;
        assert_eq!(pair.inboxes[1].events().len(), arrived);
    }
}

#[tokio::test(start_paused = true)]
async fn limited_link_sends_at_its_bandwidth_until_its_connection_closes() {
    let pair = connected_pair().await;
    let message_bytes = coterie_net::outbox::cost::estimated_message_bytes(&sample_message());
    pair.network.set_bandwidth(10 * message_bytes as u64);
    for _ in 0..20 {
        pair.transports[0].send(NodeId(11), TrafficClass::Transfer, sample_message()).unwrap();
    }
    let arrived = || pair.inboxes[1].events().iter().filter(|it| it.starts_with("message")).count();
    pair.scheduler.sleep(Duration::from_millis(1050)).await;
    assert_eq!(arrived(), 10);
    pair.network.detach(0);
    pair.scheduler.sleep(Duration::from_secs(5)).await;
    assert_eq!(arrived(), 10);
}
