//! Tests of the write controller, alone and in a control loop with modeled storage engines.

use super::*;

const START: Moment = Moment(1_000_000);
const HALF: WritePressure = WritePressure(500);

/// A write of this size delays the next one by a second at half of the full pressure.
const SECOND_OF_BYTES: u64 = RATE_AT_HALF_PRESSURE;

/// Returns a write that needs `count` of the nodes 0, 1 and 2.
fn write_to(count: usize, user: u64, bytes: u64) -> PacedWrite {
    let needs = vec![NeededReplicas { nodes: (0..3).map(NodeId).collect(), count }];
    PacedWrite { keyspace: KeyspaceId::DEFAULT, user: UserId(user), bytes, needs }
}

fn after_ms(ms: u64) -> Moment {
    START + Duration::from_millis(ms)
}

fn controller_with(pressures: [WritePressure; 3]) -> WriteController<u32> {
    let mut controller = WriteController::default();
    for (node, pressure) in (0..).zip(pressures) {
        controller.on_report(NodeId(node), pressure, START);
    }
    controller
}

#[test]
fn pressure_rises_from_half_of_the_limit_to_just_below_it() {
    let pressures = [0, 800, 1_150, 1_500, usize::MAX]
        .map(|used| WritePressure::new(Utilization { used, max: 1_600 }).0);
    assert_eq!(pressures, [0, 0, 500, 1_000, 1_000]);
}

#[test]
fn only_paced_work_is_admitted_from_half_of_the_full_pressure() {
    let admitted = |pressure: WritePressure| -> Vec<TrafficClass> {
        TrafficClass::ALL.into_iter().filter(|class| pressure.admits(*class)).collect()
    };
    assert_eq!(admitted(WritePressure(499)), TrafficClass::ALL);
    assert_eq!(admitted(HALF), [TrafficClass::Client, TrafficClass::Transfer]);
}

#[test]
fn writes_are_spaced_by_the_slowest_replica_that_they_need() {
    let mut controller = controller_with([WritePressure::NONE, HALF, WritePressure::FULL]);
    assert!(controller.submit(write_to(2, 0, SECOND_OF_BYTES), 1, START));
    assert!(!controller.submit(write_to(2, 0, SECOND_OF_BYTES), 2, START));
    assert!(!controller.submit(write_to(2, 0, SECOND_OF_BYTES), 3, START));
    assert!(controller.submit(write_to(2, 7, 1), 4, START), "another user has its own queue");
    assert!(controller.release(after_ms(900), |_| false).is_empty());
    assert_eq!(controller.release(after_ms(1_000), |_| false), [2]);
    // The remaining delay ends with the pressure.
    controller.on_report(NodeId(1), WritePressure::NONE, after_ms(1_001));
    assert_eq!(controller.release(after_ms(1_001), |_| false), [3]);
}

#[test]
fn full_replica_stops_only_the_writes_that_need_it() {
    let out_of_range = WritePressure(u64::MAX);
    let mut controller = controller_with([WritePressure::NONE, WritePressure::NONE, out_of_range]);
    assert!(!controller.submit(write_to(3, 0, 1), 1, START));
    assert!(!controller.submit(write_to(3, 0, 1), 2, START));
    assert!(!controller.submit(write_to(2, 0, SECOND_OF_BYTES), 3, START));
    assert!(!controller.submit(write_to(2, 0, SECOND_OF_BYTES), 4, START));
    assert_eq!(controller.release(START, |waiter| *waiter == 1), [3, 4]);
    assert_eq!(controller.release(START + REPORT_TTL, |_| false), [2]);
    assert!(controller.is_idle());
}

const MEMTABLE_BYTES: usize = 32 << 20;
const MAX_MEMTABLES_BYTES: usize = 4 * MEMTABLE_BYTES;
const STEP_MS: u64 = 5;

/// How long a modeled engine makes no progress after each flush.
const CHECKPOINT_TIME: Duration = Duration::from_secs(1);

/// A node's memtables, and an engine that flushes them at a fixed speed.
#[derive(Default)]
struct ModelNode {
    bytes_per_second: usize,
    active: usize,
    frozen: usize,
    flushed: usize,
    stalled_until: Moment,
}

impl ModelNode {
    fn flush_for_one_step(&mut self, now: Moment) {
        if now < self.stalled_until {
            return;
        }
        if self.frozen == 0 {
            if self.active < MEMTABLE_BYTES {
                return;
            }
            self.frozen = std::mem::take(&mut self.active);
        }
        self.flushed += self.bytes_per_second * STEP_MS as usize / 1_000;
        if self.flushed >= self.frozen {
            self.frozen = 0;
            self.flushed = 0;
            self.stalled_until = now + CHECKPOINT_TIME;
        }
    }

    fn pressure(&self) -> WritePressure {
        let size = self.active + self.frozen;
        let memtables = Utilization { used: size, max: MAX_MEMTABLES_BYTES };
        let used = projected_memtable_bytes(memtables, self.frozen, size - self.flushed);
        WritePressure::new(Utilization { used, max: MAX_MEMTABLES_BYTES })
    }

    fn try_store(&mut self, bytes: usize) -> bool {
        let fits = self.active + self.frozen <= MAX_MEMTABLES_BYTES;
        if fits {
            self.active += bytes;
        }
        fits
    }
}

/// Runs unthrottled writers in three queues against three engines for two minutes, and returns the
/// bytes written in each second. Panics if a write that was sent misses its quorum.
fn run_control_loop(speeds: [usize; 3]) -> Vec<usize> {
    const WRITE_BYTES: usize = 1_800;
    const REPORT_INTERVAL_MS: u64 = 50;
    let mut nodes =
        speeds.map(|bytes_per_second| ModelNode { bytes_per_second, ..Default::default() });
    let mut controller = WriteController::default();
    let mut idle_writers: Vec<u64> = (0..30).map(|writer| writer % 3).collect();
    let mut written = vec![0; 120];
    for ms in (0..120_000_u64).step_by(STEP_MS as usize) {
        let now = after_ms(ms);
        for (id, node) in (0..).zip(&mut nodes) {
            node.flush_for_one_step(now);
            if ms.is_multiple_of(REPORT_INTERVAL_MS) {
                controller.on_report(NodeId(id), node.pressure(), now);
            }
        }
        idle_writers
            .retain(|user| controller.submit(write_to(2, *user, WRITE_BYTES as u64), *user, now));
        idle_writers.extend(controller.release(now, |_| false));
        for _ in &idle_writers {
            let acks: usize =
                nodes.iter_mut().map(|node| usize::from(node.try_store(WRITE_BYTES))).sum();
            assert!(acks >= 2, "{speeds:?}: a write missed its quorum after {ms} ms");
            written[ms as usize / 1_000] += WRITE_BYTES;
        }
    }
    written
}

#[test]
fn writers_settle_at_the_speed_of_the_quorum_despite_checkpoints() {
    let cases = [
        [1_000_000; 3],
        [8_000_000; 3],
        [1_900_000, 2_000_000, 2_100_000],
        [100_000, 2_000_000, 3_000_000],
    ];
    for speeds in cases {
        let written = run_control_loop(speeds);
        let settled = &written[10..];
        let mean = settled.iter().sum::<usize>() / settled.len();
        let slowest = *settled.iter().min().unwrap();
        assert!(mean >= speeds[1] * 3 / 4, "{speeds:?}: the mean is {mean}");
        assert!(slowest >= mean / 2, "{speeds:?}: {slowest} against a mean of {mean}");
    }
}

#[test]
fn large_replay_stops_writes_only_when_the_memtables_are_full() {
    let mut node = ModelNode { frozen: 80 << 20, ..Default::default() };
    assert_eq!(node.pressure(), WritePressure(821));
    node.active = 40 << 20;
    assert_eq!(node.pressure(), WritePressure::FULL);
}
