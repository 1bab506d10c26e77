//! Property tests that check the invariants of hint delivery under random logs and failures.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;

/// One random event in a test run. The first element selects the kind of event. The second selects
/// the in-flight hint that the event affects, or the amount of time that passes.
type RandomEvent = (u8, usize);

const RATE: u64 = 100_000;

fn small_window_config() -> DeliveryConfig {
    DeliveryConfig { max_in_flight: 8, max_window_bytes: 2_000, ..DeliveryConfig::with_rate(RATE) }
}

/// A simulation of the hint log, the network and the target node, which drives the hint delivery
/// state machine under test.
struct DeliverySimulation {
    delivery: HintDelivery,
    now: Moment,
    /// The hint log, as the size of each hint by ID. Hints with IDs up to `acknowledged` stay in
    /// this map, but count as dropped from the log.
    log: BTreeMap<u64, u64>,
    acknowledged: u64,
    in_flight: BTreeSet<u64>,
    delivered: BTreeSet<u64>,
    sent_bytes: u64,
    up: bool,
}

impl DeliverySimulation {
    fn new(sizes: &[u64]) -> Self {
        let log =
            sizes.iter().enumerate().map(|(index, bytes)| (index as u64 * 2 + 1, *bytes)).collect();
        let mut delivery = HintDelivery::new(small_window_config(), 7, Moment(0));
        delivery.on_hint_queued(Moment(0));
        DeliverySimulation {
            delivery,
            now: Moment(0),
            log,
            acknowledged: 0,
            in_flight: BTreeSet::new(),
            delivered: BTreeSet::new(),
            sent_bytes: 0,
            up: false,
        }
    }

    fn run_pending_effects(&mut self) {
        while let Some(effect) = self.delivery.poll() {
            match effect {
                DeliveryEffect::Fetch { after, max_hints, max_bytes } => {
                    self.handle_fetch_effect(after, max_hints, max_bytes);
                }
                DeliveryEffect::Send { id } => self.handle_send_effect(id),
                DeliveryEffect::Acknowledge { up_to } => self.handle_acknowledge_effect(up_to),
            }
        }
    }

    fn handle_fetch_effect(&mut self, after: u64, max_hints: usize, max_bytes: u64) {
        assert!(self.up && max_hints > 0 && max_hints <= small_window_config().max_in_flight);
        let mut hints = Vec::new();
        let mut bytes_read = 0;
        for (&id, &bytes) in self.log.range(after + 1..) {
            if hints.len() == max_hints || (bytes_read > 0 && bytes_read >= max_bytes) {
                break;
            }
            bytes_read += bytes;
            hints.push(FetchedHint { id, bytes, time_left: Some(Duration::from_secs(3_600)) });
        }
        let last = hints.last().map(|hint| hint.id);
        self.delivery.on_hints_fetched(&hints, last == self.log.keys().last().copied(), self.now);
    }

    fn handle_send_effect(&mut self, id: u64) {
        assert!(self.up, "hint sent while the target is down");
        assert!(self.log.contains_key(&id) && id > self.acknowledged);
        assert!(self.in_flight.insert(id), "hint {id} is already in flight");
        assert!(self.in_flight.len() <= small_window_config().max_in_flight);
        let allowed = RATE * (self.now.0 + BURST.as_micros() as u64) / 1_000_000;
        assert!(
            self.sent_bytes <= allowed + 1,
            "sent {} bytes, but the rate allows {allowed}",
            self.sent_bytes
        );
        self.sent_bytes += self.log[&id];
    }

    fn handle_acknowledge_effect(&mut self, up_to: u64) {
        assert!(up_to > self.acknowledged);
        let dropped: BTreeSet<u64> = self.log.range(..=up_to).map(|(id, _)| *id).collect();
        assert!(
            dropped.is_subset(&self.delivered),
            "dropped a hint that the target has not stored"
        );
        self.acknowledged = up_to;
    }

    fn apply_random_event(&mut self, step: RandomEvent) {
        let (kind, index) = step;
        match kind {
            0 => self.set_target_up(true),
            1 => self.set_target_up(false),
            2 => self.now = self.now + Duration::from_millis(index as u64 % 200),
            3 => self.now = self.delivery.next_deadline().unwrap_or(self.now).max(self.now),
            _ => self.complete_send(kind, index),
        }
        self.delivery.on_tick(self.now);
        self.forget_timed_out_hints();
        self.run_pending_effects();
    }

    fn set_target_up(&mut self, up: bool) {
        if up && !self.up {
            self.delivery.on_target_up(self.now);
        } else if self.up && !up {
            self.in_flight.clear();
            self.delivery.on_target_down(self.now);
        }
        self.up = up;
    }

    /// Removes the hints that have timed out from the model's in-flight set, because the state
    /// machine will send them again.
    fn forget_timed_out_hints(&mut self) {
        let delivery = &self.delivery;
        self.in_flight.retain(|id| delivery.window.in_flight.contains_key(id));
    }

    /// Ends one in-flight send. `index` selects the send. `kind` selects whether it ends with a
    /// rejection, a lost connection, or an acknowledgment, which may be duplicated.
    fn complete_send(&mut self, kind: u8, index: usize) {
        let Some(&id) = self.in_flight.iter().nth(index % self.in_flight.len().max(1)) else {
            return;
        };
        self.in_flight.remove(&id);
        match kind {
            4..=6 => self.delivery.on_send_failed(id, self.now),
            7 => {
                self.in_flight.clear();
                self.delivery.on_connection_lost(self.now);
            }
            _ => {
                self.delivered.insert(id);
                (7..kind).for_each(|_| self.delivery.on_ack(id, self.now));
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn every_hint_is_delivered_after_faults_stop(
        sizes in prop::collection::vec(1u64..1_500, 0..60),
        steps in prop::collection::vec((0u8..12, any::<usize>()), 0..150),
    ) {
        let mut model = DeliverySimulation::new(&sizes);
        steps.into_iter().for_each(|step| model.apply_random_event(step));
        model.apply_random_event((0, 0));
        // Stop injecting faults, and let delivery finish. Each iteration acknowledges one in-flight
        // hint and advances time to the next deadline. There are enough iterations for every hint
        // to wait for a full backoff.
        for _ in 0..sizes.len() * 8 + 20 {
            model.apply_random_event((8, 0));
            model.apply_random_event((3, 0));
        }
        prop_assert!(model.delivery.is_idle());
        prop_assert_eq!(model.delivered.len(), sizes.len());
        prop_assert_eq!(model.delivery.next_deadline(), None);
        let last = model.log.keys().last().copied().unwrap_or(0);
        prop_assert_eq!(model.acknowledged, last, "the whole log must be truncated");
    }
}
