"""Calls that read or write several keys or elements."""

import pytest
from grpc import StatusCode

from cluster import Proxy, reject
from coterie import (
    NO_TTL,
    BatchError,
    Client,
    Condition,
    ConditionFailedError,
    CoterieError,
    Element,
    Keyspace,
    Outcome,
    op,
)


def test_many_keys_are_written_and_read_in_order(keyspace: Keyspace) -> None:
    receipts = keyspace.put_many({b"many/\xff": b"\xfe", b"many/empty": ""}, ttl=3600)
    empty, missing, binary = keyspace.get_many(["many/empty", "many/missing", b"many/\xff"])
    assert missing is None
    assert empty and empty.value == b"" and empty.expires_at_ms
    assert binary and (binary.value, binary.version) == (b"\xfe", receipts[0].version)
    assert not keyspace.get_many([]) and not keyspace.put_many({})


def test_failed_key_is_reported(keyspace: Keyspace) -> None:
    with pytest.raises(BatchError) as raised:
        keyspace.put_many({"partial/valid": "1", "": "2"})
    assert list(raised.value.errors) == [""]
    assert keyspace.exists("partial/valid")
    with pytest.raises(CoterieError):
        keyspace.get_many(["partial/valid", ""])


def test_many_keys_are_deleted(keyspace: Keyspace) -> None:
    keys = [f"deleted/{number}" for number in range(50)]
    keyspace.put_many(dict.fromkeys(keys, "v"))
    receipts = keyspace.delete_many([*keys[1:], b"deleted/\xff"])
    assert len(receipts) == 50
    assert [entry.key for entry in keyspace.scan("deleted/")] == keys[:1]
    assert keyspace.delete_many([]) == []


@pytest.mark.parametrize("is_rejected", [False, True])
def test_keys_of_a_shard_are_deleted_together_if_the_node_allows_it(
    proxy: Proxy, proxied: Client, strong: Keyspace, is_rejected: bool
) -> None:
    keys = [f"{{together}}{number}" for number in range(10)]
    strong.put_many(dict.fromkeys(keys, "v"))
    if is_rejected:
        proxy.faults = [reject(StatusCode.INVALID_ARGUMENT, "invalid_argument", "not-attempted")]
    receipts = proxied.keyspace("strong").delete_many(keys)
    assert len(receipts) == 10 and all(receipt.version for receipt in receipts)
    assert len(proxy.kv_requests) == (11 if is_rejected else 1)
    assert strong.count("{together}") == 0


def test_failed_delete_reports_whether_other_keys_were_deleted(keyspace: Keyspace) -> None:
    with pytest.raises(CoterieError) as alone:
        keyspace.delete_many([""])
    with pytest.raises(CoterieError) as partial:
        keyspace.delete_many(["partial/deleted", ""])
    assert alone.value.outcome is Outcome.NOT_ATTEMPTED
    assert (partial.value.code, partial.value.outcome) == ("invalid_argument", Outcome.UNKNOWN)


def test_ttl_in_a_transaction_keeps_the_indexes_of_operations(strong: Keyspace) -> None:
    writes = [op.put("timed/a", "x", ttl=3600), op.increment("timed/b", 7, ttl=3600)]
    with pytest.raises(ConditionFailedError) as raised:
        strong.transact(*writes, op.check("timed/a", Condition.absent()))
    assert raised.value.operation_index == 2
    _, total, read = strong.transact(*writes, op.get("timed/a")).results
    assert (total.count, read.value) == (7, b"x")
    assert [bool(entry.expires_at_ms) for entry in strong.scan("timed/")] == [True, True]
    strong.transact(op.replace("timed/a", "y"), op.expire("timed/b", NO_TTL))
    assert [bool(entry.expires_at_ms) for entry in strong.scan("timed/")] == [True, False]


def test_no_ttl_in_a_transaction_overrides_the_default(client: Client) -> None:
    keyspace = client.create_keyspace("lasting", mode="strong", shards=1, default_ttl=3600)
    keyspace.transact(op.put("a", "x", ttl=NO_TTL), op.put("b", "x"))
    assert [bool(entry.expires_at_ms) for entry in keyspace.scan()] == [False, True]


def test_elements_are_loaded_in_several_calls(client: Client) -> None:
    keyspace = client.create_keyspace("loaded", mode="strong", shards=1, default_ttl=3600)
    items = [Element(value=b"a"), Element(value=b"")]
    keyspace.put_elements("list", "list", items, expires_at_ms=NO_TTL)
    keyspace.put_elements("list", "list", items, offset=2)
    entries = [Element(id="1-0", fields={"name": b"\xff"})]
    keyspace.put_elements("stream", "stream", entries)
    assert list(keyspace.elements("list")) == items * 2
    assert list(keyspace.elements("stream")) == entries
    assert [bool(entry.expires_at_ms) for entry in keyspace.scan()] == [False, True]
