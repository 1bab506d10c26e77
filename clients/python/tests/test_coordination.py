"""Watches, locks and leases."""

import itertools
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Literal

import pytest
from grpc import StatusCode

from cluster import TIMEOUT, Proxy, eventually, lose_response, reject
from coterie import (
    Client,
    ConditionFailedError,
    CoterieError,
    Keyspace,
    LockLostError,
    LockTimeoutError,
    Watch,
    WatchEvent,
    WatchLostError,
    op,
)
from coterie.v1.kv_pb2 import TransactRequest


def take(watch: Watch, count: int) -> list[WatchEvent]:
    return list(itertools.islice((event for batch in watch for event in batch.events), count))


def test_watch_reports_writes_deletes_and_expiries(strong: Keyspace) -> None:
    with strong.watch("{w}") as watch:
        strong.put("{w}a", "")
        strong.put("unwatched", "1")
        strong.delete("{w}a")
        strong.put(b"{w}\xff", "1", ttl=0.01)
        assert [
            (e.key_bytes, None if e.deleted else e.value, e.expired) for e in take(watch, 4)
        ] == [
            (b"{w}a", b"", False),
            (b"{w}a", None, False),
            (b"{w}\xff", b"1", False),
            (b"{w}\xff", None, True),
        ]


def test_watch_resumes_from_its_token(strong: Keyspace) -> None:
    with strong.watch(key="resumed") as first:
        strong.put("resumed", "1")
        take(first, 1)
    strong.put("resumed", "2")
    with strong.watch(key="resumed", resume_from=first.token) as second:
        assert take(second, 1)[0].text == "2"


def test_snapshot_is_followed_by_changes(strong: Keyspace) -> None:
    strong.put("snapshot/old", "1")
    with strong.watch("snapshot/", snapshot=True) as watch:
        events = []
        for batch in watch:
            events += batch.events
            if batch.snapshot_complete:
                break
        strong.put("snapshot/new", "2")
        events += take(watch, 1)
    assert [(e.key, e.snapshot) for e in events] == [
        ("snapshot/old", True),
        ("snapshot/new", False),
    ]


def test_watch_continues_after_a_timeout_and_ends_when_closed(strong: Keyspace) -> None:
    with strong.watch(key="quiet") as watch, ThreadPoolExecutor(1) as pool:
        eventually(lambda: watch.next_batch(timeout=0.05) is None)
        strong.put("quiet", "1")
        assert take(watch, 1)[0].text == "1"
        rest = pool.submit(take, watch, 1)
        watch.close()
        assert rest.result(TIMEOUT) == []


def test_batch_has_all_changes_that_have_arrived(strong: Keyspace) -> None:
    def has_arrived(version: str) -> bool:
        assert watch._stream
        messages = list(watch._stream._waiting)
        return any(event.version == version for each in messages for event in each.changes.events)

    with strong.watch(key="waiting") as watch:
        versions = [strong.put("waiting", str(number)).version for number in range(20)]
        eventually(lambda: has_arrived(versions[-1]))
        batches = list(iter(lambda: watch.next_batch(timeout=0), None))
    assert [event.version for batch in batches for event in batch.events] == versions
    # Only a progress report divides the changes.
    assert not any(first.events and second.events for first, second in itertools.pairwise(batches))
    strong.put("waiting", "later")
    with strong.watch(key="waiting", resume_from=batches[-1].token) as resumed:
        assert take(resumed, 1)[0].text == "later"


def test_watch_continues_after_its_read_ahead_was_full(strong: Keyspace) -> None:
    with strong.watch(key="ahead") as watch:
        versions = [strong.put("ahead", bytes(400_000)).version for _ in range(6)]
        eventually(lambda: watch._stream is not None and not watch._stream._is_reading)
        assert [event.version for event in take(watch, 6)] == versions


@pytest.mark.parametrize("mode", ["quorum", "strong"])
def test_watch_starts_in_the_past(client: Client, mode: Literal["quorum", "strong"]) -> None:
    keyspace = client.create_keyspace(f"since-{mode}", mode=mode, feed_retention=3600)
    keyspace.put("earlier", "1")
    with keyspace.watch(since=timedelta(minutes=20)) as watch:
        [event] = take(watch, 1)
    assert event.key == "earlier"
    assert event.time_ms == pytest.approx(time.time() * 1000, abs=600_000)


def test_watch_is_lost_if_the_feed_does_not_reach_back(client: Client) -> None:
    keyspace = client.create_keyspace("since-lost", mode="strong", shards=1, feed_retention=3600)
    keyspace.put("key", "1")
    client.reshard_keyspace(keyspace.name, 2)
    with keyspace.watch(since=1200) as watch, pytest.raises(WatchLostError, match="reach back"):
        take(watch, 1)


def test_watch_in_a_quorum_keyspace_needs_a_change_feed(quorum: Keyspace) -> None:
    with pytest.raises(CoterieError) as raised, quorum.watch():
        pass
    assert "feed" in str(raised.value)


def test_change_feed_delivers_records_and_deletes(client: Client) -> None:
    records = client.create_keyspace("followed", merge="record", feed_retention=3600)
    with records.watch(key="ada") as watch:
        records.update("ada", set={"city": "London"}, increment={"logins": 2}, ttl=3600)
        put = take(watch, 1)[0]
        assert put.fields == {"city": b"London", "logins": 2}
        assert not put.deleted and put.context and put.expires_at_ms
        records.delete("ada")
        delete = next(event for batch in watch for event in batch.events if event.deleted)
        assert delete.version > put.version


def test_lock_excludes_other_holders_and_its_token_increases(strong: Keyspace) -> None:
    def critical_section(_: int) -> tuple[int, int]:
        with strong.lock("mutex", ttl=TIMEOUT, wait=TIMEOUT) as lock:
            entry = strong.get("protected")
            turn = entry.json() + 1 if entry else 1
            strong.put("protected", str(turn))
            return lock.token, turn

    with ThreadPoolExecutor(4) as pool:
        by_token = sorted(pool.map(critical_section, range(8)))
    assert [turn for _, turn in by_token] == list(range(1, 9))
    assert len({token for token, _ in by_token}) == 8


def test_waiting_for_a_held_lock_times_out(strong: Keyspace) -> None:
    with strong.lock("held", ttl=TIMEOUT, holder="first"), pytest.raises(LockTimeoutError):
        strong.lock("held", wait=0.1).acquire()
    assert not strong.exists("held")


def test_former_holder_is_fenced_and_does_not_release_the_next_one(strong: Keyspace) -> None:
    second = strong.lock("fenced", ttl=TIMEOUT)
    with pytest.raises(LockLostError), strong.lock("fenced", ttl=TIMEOUT) as first:
        strong.transact(first.check(), op.get("fenced"))
        strong.delete("fenced")
        second.acquire()
        with pytest.raises(ConditionFailedError):
            strong.transact(first.check(), op.get("fenced"))
    assert second.release()


@pytest.fixture
def frequent_renewals(monkeypatch: pytest.MonkeyPatch) -> None:
    """Renews often even with a long TTL. A short TTL could expire on a busy machine."""
    monkeypatch.setattr("coterie._sync._locks.RENEWALS_PER_TTL", TIMEOUT * 20)


@pytest.mark.usefixtures("frequent_renewals")
def test_lock_is_renewed_until_it_is_deleted(strong: Keyspace) -> None:
    lock = strong.lock("renewed-lock", ttl=TIMEOUT)
    with strong.watch(key="renewed-lock") as watch:
        lock.acquire()
        assert not any(event.deleted for event in take(watch, 3))
    assert lock.is_held
    strong.delete("renewed-lock")
    assert lock.wait_lost(TIMEOUT / 2)
    assert not lock.is_held
    assert not lock.release()


def test_lock_is_lost_if_it_cannot_be_renewed(proxy: Proxy, proxied: Client) -> None:
    lock = proxied.keyspace("strong").lock("cut-off", ttl=3)
    lock.acquire()
    proxy.faults = [reject(StatusCode.UNAVAILABLE, "no_leader", "not-attempted")] * 10_000
    assert lock.wait_lost(TIMEOUT)
    assert not lock.release()


@pytest.mark.usefixtures("frequent_renewals")
def test_lease_renews_and_deletes_only_its_own_keys(strong: Keyspace) -> None:
    with strong.lease("{web}", ttl=TIMEOUT) as lease:
        lease.put("{web}own", "1")
        lease.put("{web}taken", "1")
        strong.put("{web}taken", "2")
        with strong.watch(key="{web}own") as watch:
            assert [event.text for event in take(watch, 2)] == ["1", "1"]
        # Some of these keys are in the lease's shard by chance.
        for number in range(20):
            with pytest.raises(ValueError, match="hash tag"):
                lease.put(f"untagged/{number}", "1")
    assert not strong.exists("{web}own")
    taken = strong.get("{web}taken")
    assert taken is not None
    assert (taken.text, taken.expires_at_ms) == ("2", None)


def test_lease_survives_lost_responses(proxy: Proxy, proxied: Client) -> None:
    keyspace = proxied.keyspace("strong")
    with keyspace.lease("{retried}", ttl=10 * TIMEOUT) as lease:
        for value in ("1", "2"):
            proxy.faults = [lose_response, lose_response]
            lease.put("{retried}key", value)
    assert not keyspace.exists("{retried}key")


@pytest.mark.parametrize("is_applied", [True, False])
def test_lease_leaves_an_identical_value_after_an_unknown_outcome(
    proxy: Proxy, proxied: Client, strong: Keyspace, is_applied: bool
) -> None:
    timeout = reject(StatusCode.DEADLINE_EXCEEDED, "timeout", "unknown")
    expired = reject(StatusCode.FAILED_PRECONDITION, "session_unknown", "failed")
    with proxied.keyspace("strong").lease("{unknown}", ttl=10 * TIMEOUT) as lease:
        lease.put("{unknown}own", "online")
        lease.put("{unknown}taken", "online")
        proxy.faults = [lose_response if is_applied else timeout, expired]
        with pytest.raises(CoterieError) as raised:
            lease.put("{unknown}own", "away")
        assert raised.value.outcome == "unknown"
        strong.put("{unknown}taken", "online")
        was_held = lease.release()
    assert strong.exists("{unknown}taken")
    # A write that is applied but never confirmed ends the lease, whose keys then expire.
    assert was_held is not is_applied
    assert strong.exists("{unknown}own") is is_applied


def test_second_unconfirmed_put_ends_an_empty_lease(proxy: Proxy, proxied: Client) -> None:
    timeout = reject(StatusCode.DEADLINE_EXCEEDED, "timeout", "unknown")
    expired = reject(StatusCode.FAILED_PRECONDITION, "session_unknown", "failed")
    with proxied.keyspace("strong").lease("{twice}", ttl=10 * TIMEOUT) as lease:
        for key, fault in [("{twice}a", timeout), ("{twice}b", lose_response)]:
            assert lease.is_held
            proxy.faults = [fault, expired]
            with pytest.raises(CoterieError):
                lease.put(key, "online")
        assert not lease.is_held
        assert not lease.release()


@pytest.mark.parametrize("members", [0, 4])
@pytest.mark.parametrize("is_applied", [True, False])
def test_unconfirmed_put_of_a_new_key_ends_the_lease_if_it_was_applied(
    proxy: Proxy, proxied: Client, is_applied: bool, members: int
) -> None:
    timeout = reject(StatusCode.DEADLINE_EXCEEDED, "timeout", "unknown")
    expired = reject(StatusCode.FAILED_PRECONDITION, "session_unknown", "failed")
    name = f"{{orphan-{is_applied}-{members}}}"
    with proxied.keyspace("strong").lease(name, ttl=10 * TIMEOUT) as lease:
        # After four keys, a put does not renew the others.
        for number in range(members):
            lease.put(f"{name}{number}", "online")
        proxy.faults = [lose_response if is_applied else timeout, expired]
        with pytest.raises(CoterieError):
            lease.put(f"{name}new", "online")
        assert lease.release() is not is_applied


def test_leases_and_locks_store_only_the_named_keys(client: Client) -> None:
    keyspace = client.create_keyspace("presence", mode="strong", shards=1)
    with keyspace.lease("ann", ttl=TIMEOUT) as lease, keyspace.lock("job", ttl=TIMEOUT):
        lease.put("ann", "online")
        assert [entry.key for entry in keyspace.scan()] == ["ann", "job"]
        assert keyspace.count() == 2
        with keyspace.watch(snapshot=True) as watch:
            assert {event.key for event in take(watch, 2)} == {"ann", "job"}


def test_lease_leaves_a_key_that_another_lease_wrote_with_the_same_value(strong: Keyspace) -> None:
    with strong.lease("{tab}", ttl=TIMEOUT) as new, strong.lease("{tab}", ttl=TIMEOUT) as old:
        old.put("{tab}", "online")
        new.put("{tab}", "online")
        assert not old.release()
        assert strong.exists("{tab}")


def test_lock_and_lease_must_be_acquired_before_use(strong: Keyspace) -> None:
    with pytest.raises(RuntimeError, match="has not been acquired"):
        strong.lease("{early}").put("{early}key", "1")
    with pytest.raises(RuntimeError, match="has not been acquired"):
        strong.lock("early").check()


def test_revoked_lease_cannot_write(strong: Keyspace) -> None:
    with pytest.raises(LockLostError), strong.lease("{revoked}", ttl=TIMEOUT) as lease:
        lease.put("{revoked}first", "1")
        strong.delete("{revoked}first")
        lease.put("{revoked}key", "1")
    assert not strong.exists("{revoked}key")


def test_only_one_waiter_of_a_client_sends_requests(
    proxy: Proxy, proxied: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coterie._sync._lock_queue.HANDOVER_TIME", TIMEOUT)
    keyspace = proxied.keyspace("strong")

    def hold(_: int) -> None:
        with keyspace.lock("queued", ttl=10 * TIMEOUT, wait=TIMEOUT):
            pass

    with ThreadPoolExecutor(20) as pool:
        list(pool.map(hold, range(40)))
    assert len(proxy.kv_requests) == 2 * 40
    assert not proxied._core.lock_queues._queues


def test_waiter_behind_another_times_out_and_leaves_the_queue(strong: Keyspace) -> None:
    def hold() -> None:
        with strong.lock("behind", wait=None):
            pass

    holder = strong.lock("behind", ttl=TIMEOUT, holder="first")
    with ThreadPoolExecutor(1) as pool:
        with holder:
            waiter = pool.submit(hold)
            eventually(lambda: len(holder._queue._turns))
            with pytest.raises(LockTimeoutError, match="held by first"):
                strong.lock("behind", wait=0.05).acquire()
        waiter.result(TIMEOUT)
    assert not holder._queue._turns


def test_waiter_backs_off_while_the_holder_changes(
    proxy: Proxy, proxied: Client, strong: Keyspace
) -> None:
    def replace_holder(forward: Callable[[], bytes], _: object) -> bytes:
        strong.put("changing", f"holder {len(proxy.faults)}", ttl=TIMEOUT)
        return forward()

    def release(forward: Callable[[], bytes], _: object) -> bytes:
        strong.delete("changing")
        return forward()

    proxy.faults = [replace_holder, replace_holder, replace_holder, release]
    with proxied.keyspace("strong").lock("changing", ttl=10 * TIMEOUT, wait=TIMEOUT):
        # The waiter has neither watched nor read the key.
        assert len(proxy.kv_requests) == 4


def test_filling_a_lease_takes_linear_work_and_stops_at_its_limit(
    proxy: Proxy, proxied: Client, strong: Keyspace
) -> None:
    with proxied.keyspace("strong").lease("{full}", ttl=10 * TIMEOUT) as lease:
        for number in range(499):
            lease.put(f"{{full}}{number}", "1")
        sizes = [len(TransactRequest.FromString(each).operations) for each in proxy.kv_requests]
        assert sizes.count(3) > 480 and sum(sizes) < 100 * 499
        with pytest.raises(CoterieError, match="max-batch-keys"):
            lease.put("{full}last", "1")
        [expiry] = {entry.expires_at_ms for entry in strong.scan("{full}")}
        assert expiry
    assert strong.count("{full}") == 0


def test_put_that_makes_a_lease_too_large_to_renew_fails(strong: Keyspace) -> None:
    with strong.lease("{large}", ttl=10 * TIMEOUT) as lease:
        for number in range(4):
            lease.put(f"{{large}}{number}", bytes(1_000_000))
        with pytest.raises(CoterieError) as raised:
            lease.put("{large}last", bytes(1_000_000))
        assert raised.value.code == "too_large"
