"""Overdue requests, hedges, probes and reconnects, on a virtual clock. They need no cluster."""

import random
from collections import Counter

import pytest
from grpc import StatusCode

from coterie._health import (
    FAILURE_RETENTION,
    MAX_OVERDUE_IN_A_ROW,
    MIN_OVERDUE_THRESHOLD,
    RAMP_TIME,
    SPENT_BUDGET_FACTOR,
    LatencyEstimate,
    RequestKind,
)
from coterie._retry import AttemptError, Deadline, Idempotency, RetryState
from coterie._routing import (
    MAX_HEDGES_PER_CALL,
    MAX_SILENCE,
    MIN_WRITE_PATIENCE,
    Attempt,
    Locality,
    RoutingTable,
    Shard,
)
from coterie.v1 import status_pb2

NODES = ["10.0.0.1:1", "10.0.0.2:1", "10.0.0.3:1"]
SICK = NODES[0]
SMALL = RequestKind(is_read=True, is_strong=False, level=None, is_small=True)
LARGE = SMALL._replace(is_small=False)
WRITE = SMALL._replace(is_read=False)
RETRYABLE_WRITES = [
    Idempotency.SESSION,
    Idempotency.STAMPED,
    Idempotency.RESTAMPABLE,
    Idempotency.IDEMPOTENT,
]
LATENCY = 0.002
TIMED_OUT = AttemptError.from_status(SICK, StatusCode.DEADLINE_EXCEEDED, "", {})
UNAVAILABLE = AttemptError.from_status(
    SICK, StatusCode.UNAVAILABLE, "", {"coterie-code": "unavailable"}
)


class Simulation:
    """A routing table that has learned the latency of a healthy cluster."""

    def __init__(self, nodes: list[str] = NODES) -> None:
        random.seed(1)
        self.now = 0.0
        self.routing = RoutingTable(nodes, False, Locality(), lambda: self.now)
        for _ in range(200):
            self.finish(self.begin(), LATENCY)
            self.finish(self.begin(kind=WRITE), LATENCY)

    def choose(self) -> str:
        address = self.routing.choose_node(None, Counter())
        assert address
        return address

    def share_of(self, address: str) -> float:
        return sum(self.choose() == address for _ in range(3000)) / 3000

    def begin(
        self,
        address: str | None = None,
        idempotency: Idempotency = Idempotency.READ_ONLY,
        kind: RequestKind | None = SMALL,
        shard: Shard | None = None,
    ) -> Attempt:
        retry = RetryState(idempotency, Deadline(60), kind=kind)
        return self.routing.begin_attempt(address or self.choose(), retry, shard)

    def finish(self, attempt: Attempt, latency: float) -> bool:
        """Ends an attempt that takes `latency`, and returns whether it succeeded."""
        self.now = max(self.now, attempt.started_at + min(latency, attempt.timeout))
        if latency < attempt.timeout:
            self.routing.on_success(attempt)
        else:
            self.routing.on_failure(attempt, TIMED_OUT)
        return latency < attempt.timeout

    def wait_for_probe(self) -> float:
        start = self.now
        while not self.routing.claim_probes():
            self.now += 0.001
        return self.now - start

    def fail_until_reconnect(self, limit: float = 20) -> float | None:
        """Returns the time until the connection is replaced, while only admin calls succeed."""
        start = self.now
        while self.now < start + limit:
            self.routing.on_success(self.begin(SICK, kind=None))
            self.routing.on_failure(self.begin(SICK), UNAVAILABLE)
            if self.routing.claim_reconnect(SICK):
                return self.now - start
            self.now += 0.01
        return None


def test_threshold_follows_the_latency_and_ignores_one_stall() -> None:
    estimate = LatencyEstimate()
    for latency, threshold in (0.001, MIN_OVERDUE_THRESHOLD), (0.2, 0.4):
        for _ in range(200):
            estimate.record(latency)
        assert estimate.threshold() == pytest.approx(threshold, rel=0.01)
    estimate.record(60)
    assert estimate.threshold() < 0.5


def test_silent_node_is_avoided_while_its_request_is_still_in_flight() -> None:
    simulation = Simulation()
    attempt = simulation.begin(SICK, Idempotency.NON_IDEMPOTENT)
    assert simulation.share_of(SICK) == pytest.approx(1 / 3)
    simulation.now = attempt.started_at + attempt.threshold
    assert simulation.share_of(SICK) == 0


def test_responsive_node_is_avoided_only_after_several_overdue_requests() -> None:
    simulation = Simulation()
    for _ in range(MAX_OVERDUE_IN_A_ROW):
        assert simulation.share_of(SICK) > 0
        simulation.finish(simulation.begin(SICK, Idempotency.NON_IDEMPOTENT), 0.3)
    assert simulation.share_of(SICK) == 0


@pytest.mark.parametrize("idempotency", Idempotency)
def test_only_requests_that_are_safe_to_retry_are_hedged(idempotency: Idempotency) -> None:
    attempt = Simulation().begin(SICK, idempotency)
    assert attempt.is_hedged == (idempotency is Idempotency.READ_ONLY)
    assert attempt.is_hedged == (attempt.timeout == MIN_OVERDUE_THRESHOLD)
    assert attempt.is_watched == (idempotency in RETRYABLE_WRITES)


@pytest.mark.parametrize("is_silent", [False, True])
@pytest.mark.parametrize("idempotency", RETRYABLE_WRITES)
def test_overdue_write_moves_only_from_a_silent_node(
    idempotency: Idempotency, is_silent: bool
) -> None:
    simulation = Simulation()
    attempt = simulation.begin(SICK, idempotency, WRITE)
    for _ in range(10):
        if not is_silent:
            simulation.finish(simulation.begin(SICK, Idempotency.IDEMPOTENT, WRITE), LATENCY)
        simulation.now += attempt.threshold * (1.1 if is_silent else 0.9)
        is_due = simulation.now >= attempt.started_at + MIN_WRITE_PATIENCE
        assert simulation.routing.should_move(attempt) == (is_silent and is_due)


def test_timely_reads_do_not_hide_overdue_writes() -> None:
    simulation = Simulation()
    for _ in range(MAX_OVERDUE_IN_A_ROW):
        simulation.finish(simulation.begin(SICK), LATENCY)
        simulation.finish(simulation.begin(SICK, Idempotency.NON_IDEMPOTENT, WRITE), 0.3)
    assert simulation.share_of(SICK) == 0


def test_only_a_request_sent_after_a_suspension_ends_it() -> None:
    simulation = Simulation()
    earlier = simulation.begin(SICK, kind=LARGE)
    simulation.finish(simulation.begin(SICK), 60)
    assert simulation.share_of(SICK) == 0
    simulation.finish(earlier, 1)
    assert simulation.share_of(SICK) == 0
    simulation.finish(simulation.begin(SICK, kind=LARGE), LATENCY)
    assert simulation.share_of(SICK) > 0


def test_frozen_node_is_avoided_even_if_all_nodes_are_suspended() -> None:
    simulation = Simulation()
    for address in NODES:
        simulation.finish(simulation.begin(address), LATENCY)
        simulation.finish(simulation.begin(address), 60)
    assert simulation.share_of(SICK) == 0


def test_call_without_hedges_left_still_leaves_a_frozen_node() -> None:
    simulation = Simulation()
    retry = RetryState(Idempotency.READ_ONLY, Deadline(60), kind=SMALL)
    retry.attempts_by_node.update(NODES[-MAX_HEDGES_PER_CALL:])
    attempt = simulation.routing.begin_attempt(SICK, retry)
    assert attempt.is_watched
    for should_move in False, True:
        simulation.now += 0.6 * MAX_SILENCE
        assert simulation.routing.should_move(attempt) == should_move


def test_call_without_hedges_left_stays_on_a_node_that_responds_to_probes() -> None:
    simulation = Simulation()
    retry = RetryState(Idempotency.READ_ONLY, Deadline(60), kind=SMALL)
    retry.attempts_by_node.update(NODES[-MAX_HEDGES_PER_CALL:])
    attempt = simulation.routing.begin_attempt(SICK, retry)
    while simulation.now < attempt.started_at + 20 * MAX_SILENCE:
        simulation.now += attempt.watch_interval
        assert not simulation.routing.should_move(attempt)
        for address in simulation.routing.claim_probes():
            simulation.finish(simulation.begin(address, kind=None), LATENCY)


def test_large_and_forwarded_requests_are_never_overdue() -> None:
    simulation = Simulation()
    attempts = [simulation.begin(SICK, kind=LARGE), simulation.begin(SICK, shard=Shard(1, 0))]
    assert not any(attempt.is_hedged for attempt in attempts)
    simulation.now += 10
    assert simulation.share_of(SICK) > 0


@pytest.mark.parametrize("is_frozen", [False, True])
@pytest.mark.parametrize(
    ("idempotency", "kind", "shard"),
    [
        (Idempotency.READ_ONLY, LARGE, None),
        (Idempotency.READ_ONLY, None, None),
        (Idempotency.READ_ONLY, SMALL, Shard(1, 0)),
        (Idempotency.SESSION, WRITE, Shard(1, 0)),
        (Idempotency.STAMPED, WRITE._replace(is_small=False, is_bulky=True), None),
    ],
)
def test_request_of_unknown_cost_moves_only_if_its_node_ignores_a_probe(
    idempotency: Idempotency, kind: RequestKind | None, shard: Shard | None, is_frozen: bool
) -> None:
    simulation = Simulation()
    attempt = simulation.begin(SICK, idempotency, kind, shard)
    assert attempt.is_watched
    for _ in range(5):
        simulation.now += attempt.watch_interval
        simulation.routing.should_move(attempt)
        if SICK in simulation.routing.claim_probes() and not is_frozen:
            simulation.finish(simulation.begin(SICK, kind=None), LATENCY)
    assert attempt.has_moved == is_frozen
    assert (simulation.share_of(SICK) == 0) == is_frozen


def test_request_is_not_hedged_without_another_usable_node() -> None:
    assert not Simulation([SICK]).begin().is_hedged
    simulation = Simulation(NODES[:2])
    simulation.finish(simulation.begin(SICK), 60)
    assert not simulation.begin().is_hedged


def test_all_reads_on_a_frozen_node_move_even_if_the_budget_is_spent() -> None:
    simulation = Simulation()
    stuck = [simulation.begin(SICK) for _ in range(100)]
    assert {attempt.timeout for attempt in stuck} == {MIN_OVERDUE_THRESHOLD}
    for attempt in stuck:
        simulation.finish(attempt, 60)
    attempt = simulation.begin()
    assert attempt.is_hedged
    assert attempt.timeout == pytest.approx(SPENT_BUDGET_FACTOR * attempt.threshold)


def test_hedges_stay_within_three_percent_if_the_latency_has_a_long_tail() -> None:
    simulation = Simulation()
    hedges = 0
    for _ in range(5000):
        latency = 0.2 if random.random() < 0.1 else LATENCY
        hedges += not simulation.finish(simulation.begin(), latency)
        for address in simulation.routing.claim_probes():
            simulation.finish(simulation.begin(address, kind=None), LATENCY)
    assert 50 < hedges <= 150


def test_suspended_node_is_probed_with_backoff() -> None:
    simulation = Simulation()
    simulation.finish(simulation.begin(SICK), 60)
    for delay in 0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 4, 4:
        assert simulation.wait_for_probe() == pytest.approx(delay, abs=0.002)
        simulation.routing.on_failure(simulation.begin(SICK, kind=None), TIMED_OUT)
        assert simulation.share_of(SICK) == 0


def test_node_returns_gradually_and_a_relapse_continues_the_backoff() -> None:
    simulation = Simulation()
    for delay in 0.1, 0.4:
        simulation.finish(simulation.begin(SICK), 60)
        assert simulation.wait_for_probe() == pytest.approx(delay, abs=0.002)
        simulation.finish(simulation.begin(SICK, kind=None), LATENCY)
        assert 0 < simulation.share_of(SICK) < 0.1
    simulation.now += RAMP_TIME
    assert simulation.share_of(SICK) == pytest.approx(1 / 3)
    simulation.finish(simulation.begin(SICK), 60)
    assert simulation.wait_for_probe() == pytest.approx(0.1, abs=0.002)


def test_failing_connection_is_replaced_with_backoff() -> None:
    simulation = Simulation([SICK])
    for delay in 0.5, 1, 2, 4, 4:
        assert simulation.fail_until_reconnect() == pytest.approx(delay, abs=0.02)
    simulation.now += FAILURE_RETENTION + 1
    assert simulation.fail_until_reconnect() == pytest.approx(0.5, abs=0.02)


def test_one_timeout_on_a_silent_node_replaces_the_connection_once() -> None:
    simulation = Simulation([SICK])
    first, second = simulation.begin(), simulation.begin()
    simulation.finish(first, 60)
    assert simulation.routing.claim_reconnect(SICK)
    simulation.finish(second, 60)
    assert not simulation.routing.claim_reconnect(SICK)


def test_connection_is_kept_if_its_requests_also_succeed() -> None:
    simulation = Simulation([SICK])
    for _ in range(10):
        assert simulation.fail_until_reconnect(limit=0.3) is None
        simulation.finish(simulation.begin(), LATENCY)


def test_connection_to_the_address_of_a_member_is_kept() -> None:
    simulation = Simulation([SICK])
    members = [status_pb2.Member(client_address=SICK)]
    simulation.routing.update_members(status_pb2.NodeReport(members=members))
    assert simulation.fail_until_reconnect() is None
