use coterie_core::cluster::system::fixtures::{
    ClusterFixture, create_strong_keyspace_command, drop_keyspace_command, node_id_set,
    remove_node_command,
};

use super::*;

/// Returns the view of a healthy node that can reach the members with the given IDs.
fn view(state: &SystemState, reachable: &[u64]) -> ClusterView {
    ClusterView {
        local_name: "local".to_owned(),
        state: Arc::new(state.clone()),
        reachable: node_id_set(reachable.iter().copied()),
        system_leader: None,
        has_quorums: reachable.len() > 1,
        is_drained: false,
        is_disk_full: false,
        has_failed: false,
        is_clock_skewed: false,
    }
}

/// Returns the severity and kind of each event that `view` causes.
fn observe(detector: &mut EventDetector, view: &ClusterView) -> String {
    let describe = |event: Event| format!("{} {}", event.severity, event.kind);
    detector.observe(view).into_iter().map(describe).collect::<Vec<_>>().join(", ")
}

#[test]
fn failures_and_recoveries_are_reported_but_startup_is_not() {
    let state = ClusterFixture::with_nodes(3).state;
    let mut detector = EventDetector::default();
    let steps: [(&[u64], &str); 7] = [
        (&[1], ""),
        (&[1, 2, 3], ""),
        (&[1, 2], "warning node_down"),
        (&[1, 2], ""),
        (&[1], "warning node_down, error quorum"),
        (&[1, 2, 3], "info node_up, info node_up, info quorum"),
        (&[1, 2, 3], ""),
    ];
    for (reachable, expected) in steps {
        assert_eq!(observe(&mut detector, &view(&state, reachable)), expected, "{reachable:?}");
    }
}

#[test]
fn local_conditions_are_reported_when_they_begin_and_end() {
    let healthy = view(&ClusterFixture::with_nodes(1).state, &[1]);
    let full = ClusterView { is_disk_full: true, ..healthy.clone() };
    let mut detector = EventDetector::default();
    for (view, expected) in [(&full, "error storage"), (&full, ""), (&healthy, "info storage")] {
        assert_eq!(observe(&mut detector, view), expected);
    }
}

#[test]
fn only_a_different_leader_is_reported() {
    let healthy = view(&ClusterFixture::with_nodes(3).state, &[1, 2, 3]);
    let mut detector = EventDetector::default();
    let steps = [(Some(1), ""), (None, ""), (Some(1), ""), (None, ""), (Some(2), "info leader")];
    for (leader, expected) in steps {
        let view = ClusterView { system_leader: leader.map(NodeId), ..healthy.clone() };
        assert_eq!(observe(&mut detector, &view), expected);
    }
}

#[test]
fn metadata_changes_are_reported() {
    use coterie_core::cluster::system::SystemCommand::Lifecycle as lifecycle;
    use coterie_core::cluster::system::lifecycle::LifecycleCommand::{SetReadOnly, Trash};

    let mut cluster = ClusterFixture::with_nodes(4);
    let mut detector = EventDetector::default();
    detector.observe(&view(&cluster.state, &[1, 2, 3]));
    for (command, expected) in [
        (create_strong_keyspace_command("a", 3), "keyspace a was created (strong, shards=8, N=3)"),
        (drop_keyspace_command("a"), "keyspace a was dropped"),
        (create_strong_keyspace_command("b", 3), "keyspace b was created (strong, shards=8, N=3)"),
        (lifecycle(SetReadOnly { name: "b".into(), read_only: true }), "b was made read-only"),
        (lifecycle(Trash { name: "b".into(), now_ms: 1 }), "b was moved to the trash as b~2"),
        (drop_keyspace_command("b~2"), "keyspace b~2 was purged"),
        (remove_node_command(4), "is no longer a member"),
    ] {
        cluster.apply(command).expect("a valid command");
        let events = detector.observe(&view(&cluster.state, &[1, 2, 3]));
        assert!(events[0].text.ends_with(expected), "{events:?}");
    }
}

fn log(observer: &str, kind: &str, times_ms: &[u64]) -> (String, Vec<Event>) {
    let log = EventLog::default();
    for time_ms in times_ms {
        log.record(*time_ms, new_event(Severity::Info, kind, "", "text".to_owned()));
    }
    (observer.to_owned(), log.to_vec())
}

fn merge(logs: Vec<(String, Vec<Event>)>) -> Vec<String> {
    let describe = |event: Event| format!("{} {}", event.time_ms, event.observed_by.join("+"));
    merge_events(logs).into_iter().map(describe).collect()
}

#[test]
fn observations_of_one_event_are_merged() {
    // A repeated event stays separate, even within the window.
    let logs = vec![log("a", "node_down", &[2, 10]), log("b", "node_down", &[1, 11])];
    assert_eq!(merge(logs), ["10 a+b", "1 a+b"]);
    // A late observation is a new event, unless the node may have been catching up.
    let late = |kind| merge(vec![log("a", kind, &[0]), log("b", kind, &[30_001])]);
    assert_eq!(late("node_down"), ["30001 b", "0 a"]);
    assert_eq!(late("keyspace"), ["0 a+b"]);
}

#[test]
fn only_the_newest_events_are_kept() {
    let times_ms: Vec<u64> = (0..300).collect();
    let first = log("a", "node_down", &times_ms);
    assert_eq!((first.1.len(), first.1[0].time_ms), (MAX_EVENTS, 44));
    let merged = merge(vec![first, log("b", "node_down", &[100_000])]);
    assert_eq!((merged.len(), merged[0].as_str()), (MAX_EVENTS, "100000 b"));
}
