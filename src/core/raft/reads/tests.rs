use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

fn confirmed_reads_at_index(tokens: &[u64], index: u64) -> Vec<ConfirmedRead> {
    tokens.iter().map(|&token| ConfirmedRead { token, index: LogIndex(index) }).collect()
}

/// Returns the reads that a quorum's response to heartbeat round `round` confirms.
fn confirm(queue: &mut ReadQueue, round: u64) -> Vec<ConfirmedRead> {
    let mut confirmed = Vec::new();
    queue.confirm_reads_through_round(round, &mut confirmed);
    confirmed
}

fn queue_with_reads(tokens: &[u64]) -> ReadQueue {
    let mut queue = ReadQueue::default();
    tokens.iter().for_each(|&token| queue.push(token));
    queue
}

#[test]
fn waiting_reads_share_one_heartbeat_round_and_read_index() {
    // All reads that are waiting when a heartbeat round starts are confirmed by that round (Ongaro
    // 2014, section 6.4).
    let mut queue = queue_with_reads(&[1, 2]);
    assert!(queue.needs_heartbeat_round() && queue.assign_waiting_reads_to_round(7, LogIndex(40)));
    assert!(!queue.needs_heartbeat_round() && !queue.is_empty());
    assert_eq!(confirm(&mut queue, 7), confirmed_reads_at_index(&[1, 2], 40));
    assert!(queue.is_empty());
    assert_eq!(confirm(&mut queue, 7), []);
}

#[test]
fn earlier_heartbeat_round_does_not_confirm_read() {
    let mut queue = queue_with_reads(&[1]);
    queue.assign_waiting_reads_to_round(7, LogIndex(40));
    assert_eq!(confirm(&mut queue, 6), []);
    assert_eq!(confirm(&mut queue, 8), confirmed_reads_at_index(&[1], 40));
}

#[test]
fn reads_arriving_during_a_heartbeat_round_wait_for_the_next() {
    let mut queue = queue_with_reads(&[1]);
    queue.assign_waiting_reads_to_round(7, LogIndex(40));
    queue.push(2);
    queue.push(3);
    assert!(
        !queue.needs_heartbeat_round() && !queue.assign_waiting_reads_to_round(8, LogIndex(41)),
        "a batch is already in flight"
    );
    assert_eq!(
        confirm(&mut queue, 8),
        confirmed_reads_at_index(&[1], 40),
        "reads 2 and 3 arrived after round 7 started"
    );
    assert!(queue.needs_heartbeat_round() && queue.assign_waiting_reads_to_round(9, LogIndex(42)));
    assert_eq!(confirm(&mut queue, 9), confirmed_reads_at_index(&[2, 3], 42));
}

#[test]
fn heartbeat_round_started_before_read_does_not_confirm_it() {
    let mut queue = ReadQueue::default();
    assert!(
        !queue.needs_heartbeat_round() && !queue.assign_waiting_reads_to_round(7, LogIndex(40))
    );
    queue.push(1);
    assert_eq!(confirm(&mut queue, 7), [], "the read arrived after round 7 started");
}

#[test]
fn take_all_returns_every_pending_read() {
    let mut queue = queue_with_reads(&[1, 2]);
    queue.assign_waiting_reads_to_round(7, LogIndex(40));
    queue.push(3);
    assert_eq!(queue.take_all(), [1, 2, 3]);
    assert!(queue.is_empty());
    assert_eq!((confirm(&mut queue, 9), queue.take_all()), (vec![], vec![]));
}

/// One randomly generated operation on the read queue.
#[derive(Clone, Copy, Debug)]
enum ReadQueueStep {
    Push,
    StartRound,
    /// A quorum confirms a heartbeat round. The value selects the round by counting back from the
    /// latest one, which is 0.
    Confirm(u64),
    LoseLeadership,
}

fn read_queue_steps_strategy() -> impl Strategy<Value = Vec<ReadQueueStep>> {
    let step = prop_oneof![
        4 => Just(ReadQueueStep::Push),
        3 => Just(ReadQueueStep::StartRound),
        3 => (0u64..4).prop_map(ReadQueueStep::Confirm),
        1 => Just(ReadQueueStep::LoseLeadership),
    ];
    prop::collection::vec(step, 1..60)
}

proptest! {
    #[test]
    fn each_read_is_confirmed_once_by_a_later_heartbeat_round(steps in read_queue_steps_strategy()) {
        let mut queue = ReadQueue::default();
        let mut round = 0u64;
        let mut next_token = 0u64;
        // For each pending read, the last heartbeat round that started before the read arrived.
        let mut arrivals: BTreeMap<u64, u64> = BTreeMap::new();
        for step in steps {
            match step {
                ReadQueueStep::Push => {
                    next_token += 1;
                    arrivals.insert(next_token, round);
                    queue.push(next_token);
                }
                // In this test, the commit index at the start of each heartbeat round is ten times
                // the round's number.
                ReadQueueStep::StartRound => {
                    round += 1;
                    queue.assign_waiting_reads_to_round(round, LogIndex(10 * round));
                }
                ReadQueueStep::Confirm(before) => {
                    let confirmed = round.saturating_sub(before);
                    for ConfirmedRead { token, index } in confirm(&mut queue, confirmed) {
                        let arrival_round = arrivals.remove(&token).expect("each read is served once");
                        let read_round = index.0 / 10;
                        prop_assert!(arrival_round < read_round && read_round <= confirmed);
                    }
                }
                ReadQueueStep::LoseLeadership => {
                    let pending: Vec<u64> = std::mem::take(&mut arrivals).into_keys().collect();
                    prop_assert_eq!(queue.take_all(), pending);
                }
            }
            prop_assert_eq!(queue.is_empty(), arrivals.is_empty());
        }
    }
}
