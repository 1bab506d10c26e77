"""Records, default TTLs, and changes of a TTL."""

import time
from datetime import timedelta

import pytest

from coterie import NO_TTL, Client, Keyspace, WatchLostError


@pytest.fixture(scope="module")
def records(client: Client) -> Keyspace:
    return client.create_keyspace("records", merge="record", default_ttl=3600, exist_ok=True)


def expiry_of(keyspace: Keyspace, key: str) -> int | None:
    entry = keyspace.get(key)
    assert entry is not None
    return entry.expires_at_ms


def test_fields_are_updated_read_and_scanned(records: Keyspace) -> None:
    result = records.update(
        "ada",
        set={"name": "Ada", "photo": b"\xff"},
        increment={"visits": 2},
        add={"tags": ["a", "b"]},
    )
    assert result.counts == {"visits": 2, "tags": 2}
    fields = {"name": b"Ada", "photo": b"\xff", "visits": 2, "tags": {"a", "b"}}
    assert records.get_fields("ada") == fields
    assert records.get_fields("ada", "visits", "missing") == {"visits": 2}
    assert records.get_fields("ada", "missing") == {}
    assert records.get_fields("nobody") == {}
    assert [entry.fields for entry in records.scan("ada")] == [fields]


def test_removals_are_applied_first(records: Keyspace) -> None:
    records.update("order", set={"old": "1"}, increment={"total": 5}, add={"tags": ["a", "b"]})
    records.update(
        "order",
        increment={"total": 1},
        add={"tags": ["a"]},
        remove_elements={"tags": ["a", "b"]},
        remove=["old", "total"],
    )
    assert records.get_fields("order") == {"total": 1, "tags": {"a"}}
    with pytest.raises(TypeError):
        records.update("order", remove="total")


def test_default_ttl_applies_unless_the_write_has_one(records: Keyspace) -> None:
    records.increment("ttl/default")
    records.increment("ttl/none", ttl=NO_TTL)
    records.update_set("ttl/longer", add=["a"], ttl=7200)
    default = expiry_of(records, "ttl/default")
    longer = expiry_of(records, "ttl/longer")
    assert default and longer and longer - default > 3_000_000
    assert expiry_of(records, "ttl/none") is None


def test_ttl_is_set_and_removed(keyspace: Keyspace) -> None:
    assert not keyspace.expire("ttl/changed", 3600)
    keyspace.put("ttl/changed", "value")
    assert keyspace.expire("ttl/changed", 3600)
    assert expiry_of(keyspace, "ttl/changed")
    assert keyspace.expire("ttl/changed", NO_TTL)
    assert expiry_of(keyspace, "ttl/changed") is None


def test_interrupted_snapshot_is_lost(client: Client) -> None:
    keyspace = client.create_keyspace("interrupted", merge="record", feed_retention=3600)
    keyspace.put("key", "value")
    with keyspace.watch(snapshot=True) as watch:
        assert not next(batch for batch in watch if batch.events).token
        watch._cancel_stream()
        with pytest.raises(WatchLostError):
            watch.next_batch()


def test_record_reads_as_json(records: Keyspace) -> None:
    records.update("json", set={"name": "Ada"}, increment={"visits": 2}, add={"tags": ["b", "a"]})
    entry = records.get("json")
    assert entry is not None
    assert entry.json() == {"name": "Ada", "visits": 2, "tags": ["a", "b"]}


def test_ttl_can_be_a_timedelta(records: Keyspace) -> None:
    records.put("day", "value", ttl=timedelta(days=1))
    assert expiry_of(records, "day") == pytest.approx((time.time() + 86_400) * 1000, abs=60_000)
