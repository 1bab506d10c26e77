"""`value` and `text` raise unless a key has exactly one value, however the key was read."""

import dataclasses
import pickle
from collections.abc import Callable

import grpc
import pytest

from cluster import Proxy, eventually
from coterie import Client, CoterieError, Element, Entry, Keyspace, Outcome, WatchEvent, op
from coterie.v1.kv_pb2 import TransactResponse


def read_in_every_way(keyspace: Keyspace, key: str) -> list[Entry | WatchEvent]:
    def watch_once() -> WatchEvent | None:
        try:
            with keyspace.watch(key=key, snapshot=True) as watch:
                return next(event for batch in watch for event in batch.events)
        except CoterieError:
            # The node does not know the keyspace's feed yet.
            return None

    entries = [keyspace.get(key), *keyspace.get_many([key]), *keyspace.scan(key)]
    results = [entry for entry in entries if entry]
    assert len(results) == 3
    return [*results, eventually(watch_once)]


def assert_no_value(result: Entry | WatchEvent, code: str) -> None:
    for name in "value", "text":
        with pytest.raises(CoterieError) as raised:
            getattr(result, name)
        assert raised.value.code == code


def test_siblings_have_no_single_value(client: Client) -> None:
    client.create_keyspace("values-siblings", merge="siblings", feed_retention=60)
    keyspace = client.keyspace("values-siblings", level="all", sloppy=False)
    keyspace.put("list", "1")
    receipt = keyspace.put("list", "2")
    for result in read_in_every_way(keyspace, "list"):
        assert_no_value(result, "several_siblings")
        assert sorted(result.siblings) == [b"1", b"2"]
        with pytest.raises(CoterieError, match="2 siblings"):
            result.json()
    # This writer has not seen the first value, so it has no context that could remove it.
    with pytest.raises(ValueError, match="context is empty"):
        keyspace.delete("list", context=receipt.context)

    entry = keyspace.get("list")
    assert entry and entry.receipt
    keyspace.put("list", "", context=entry.receipt.context)
    assert [result.text for result in read_in_every_way(keyspace, "list")] == [""] * 4


def test_record_has_no_single_value(client: Client) -> None:
    client.create_keyspace("values-records", merge="record", feed_retention=60)
    keyspace = client.keyspace("values-records", level="all", sloppy=False)
    keyspace.update("ada", set={"city": "London"})
    for result in read_in_every_way(keyspace, "ada"):
        assert_no_value(result, "wrong_value")
        assert result.json() == {"city": "London"}


def test_collection_has_no_single_value(strong: Keyspace) -> None:
    strong.put_elements("values-list", "list", [Element(value=b"a")])
    for result in read_in_every_way(strong, "values-list"):
        assert_no_value(result, "wrong_value")
    with pytest.raises(CoterieError, match="holds a list"):
        _ = strong.transact(op.get("values-list")).results[0].value


def test_deleted_key_and_scan_of_keys_have_no_value(strong: Keyspace) -> None:
    strong.put("values-deleted", "1")
    assert_no_value(next(strong.scan("values-deleted", keys_only=True)), "no_value")
    with strong.watch(key="values-deleted") as watch:
        strong.delete("values-deleted")
        assert_no_value(next(event for batch in watch for event in batch.events), "no_value")


def test_results_equal_those_of_their_constructors(strong: Keyspace) -> None:
    strong.put("values-plain", "1", ttl=3600)
    for result in read_in_every_way(strong, "values-plain"):
        restored = pickle.loads(pickle.dumps(result))
        assert restored == dataclasses.replace(result)
        assert dataclasses.asdict(restored) == dataclasses.asdict(result)
    receipt = strong.put("values-plain", "2")
    assert receipt.leader and not hasattr(receipt, "missing")


def test_omitted_value_is_not_a_missing_key(proxy: Proxy, proxied: Client) -> None:
    def omit_value(forward: Callable[[], bytes], context: grpc.ServicerContext) -> bytes:
        response = TransactResponse.FromString(forward())
        response.results[1].ClearField("previous")
        return response.SerializeToString()

    keyspace = proxied.keyspace("strong")
    keyspace.put("omitted", "1")
    proxy.faults = [omit_value]
    operations = op.put("omitted", "2"), op.get_and_delete("omitted"), op.get("omitted")
    written, taken, missing = keyspace.transact(*operations).results
    assert (written.value, missing.value) == (None, None)
    with pytest.raises(CoterieError) as raised:
        _ = taken.value
    assert (raised.value.code, raised.value.outcome) == ("no_value", Outcome.UNKNOWN)
