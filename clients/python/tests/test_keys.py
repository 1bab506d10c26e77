"""Single keys, conditions, ranges and transactions."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import Cluster, Proxy, eventually
from coterie import Client, Condition, ConditionFailedError, CoterieError, Keyspace, Outcome, op
from coterie._routing import shard_number
from coterie.v1.kv_pb2 import PutRequest


def value_of(keyspace: Keyspace, key: str | bytes) -> bytes | None:
    entry = keyspace.get(key)
    return entry.value if entry else None


@pytest.mark.parametrize(
    ("key", "value"), [("grüße", "héllo".encode()), (b"\xff\x00key", b"\xfe\x00"), ("empty", b"")]
)
def test_value_is_written_read_and_deleted(
    keyspace: Keyspace, key: str | bytes, value: bytes
) -> None:
    receipt = keyspace.put(key, value)
    entry = keyspace.get(key)
    assert entry is not None
    assert (entry.value, entry.version) == (value, receipt.version)
    assert keyspace.exists(entry.key)
    keyspace.delete(key)
    assert keyspace.get(key) is None
    assert not keyspace.exists(key)


def test_value_expires_after_its_ttl(keyspace: Keyspace) -> None:
    assert keyspace.put("expiring", "soon", ttl=0.05).expires_at_ms
    eventually(lambda: keyspace.get("expiring") is None)


def test_handle_options_reach_the_node(client: Client, strong: Keyspace) -> None:
    assert client.keyspace(level="one").put("level", "1").required == 1
    strong.put("freshness", "1")
    stale = client.keyspace("strong", consistency="stale", max_staleness=30)
    entry = eventually(lambda: stale.get("freshness"))
    assert entry.receipt is not None
    assert entry.receipt.consistency == "stale"


def test_numeric_quorums_apply_to_keyspaces_and_handles(client: Client) -> None:
    assert client.create_keyspace("tuned", write_quorum=3).put("k", "1").required == 3
    tuned = client.keyspace("tuned", level="quorum", read_quorum=3, write_quorum=1)
    assert tuned.put("k", "2").required == 1
    assert tuned.put_many({"other": "1"})[0].required == 1
    for entry in [tuned.get("k"), *tuned.get_many(["k"])]:
        assert entry is not None
        assert entry.receipt is not None
        assert entry.receipt.required == 3
    assert client.keyspace("tuned", write_quorum=3).delete_range("k") == 1
    client.alter_keyspace("tuned", write_quorum=2)
    eventually(lambda: client.keyspace("tuned").put("k", "3").required == 2)


def test_sloppy_is_sent_with_the_writes_that_support_it(proxy: Proxy, proxied: Client) -> None:
    for sloppy in (None, False, True):
        keyspace = proxied.keyspace(sloppy=sloppy)
        keyspace.put("sloppy", "1")
        request = PutRequest.FromString(proxy.kv_requests[-1])
        assert (request.sloppy if request.HasField("sloppy") else None) is sloppy
        assert keyspace.expire("sloppy", 3600)
        assert keyspace.delete_range("sloppy") == 1


def test_siblings_are_merged_with_the_context_of_a_read(client: Client) -> None:
    drafts = client.create_keyspace("drafts", merge="siblings", exist_ok=True)
    drafts.put("draft", "a")
    drafts.put("draft", "b")
    entry = drafts.get("draft")
    assert entry is not None and entry.receipt is not None
    assert set(entry.siblings) == {b"a", b"b"}
    assert drafts.expire("draft", 3600, context=entry.receipt.context)
    expiring = drafts.get("draft")
    assert expiring is not None and set(expiring.siblings) == {b"a", b"b"}
    with pytest.raises(CoterieError, match="context"):
        drafts.expire("draft", 3600, context="malformed")
    drafts.put("draft", "ab", context=entry.receipt.context)
    merged = drafts.get("draft")
    assert merged is not None
    assert (merged.text, merged.siblings) == ("ab", ())


def test_existing_keyspace_may_differ_only_after_an_alteration(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    client.create_keyspace("drift", default_ttl=60)
    with pytest.raises(CoterieError, match="default_ttl_ms 60000, not 1000"):
        client.create_keyspace("drift", default_ttl=1, exist_ok=True)
    client.alter_keyspace("drift", default_ttl=90)
    client.create_keyspace("drift", default_ttl=60, exist_ok=True)
    assert "default_ttl_ms 90000, not 60000" in caplog.text


def test_existing_keyspace_is_accepted_only_on_request(client: Client, strong: Keyspace) -> None:
    client.create_keyspace("strong", mode="strong", exist_ok=True)
    with pytest.raises(CoterieError):
        client.create_keyspace("strong", mode="strong")
    with pytest.raises(CoterieError):
        client.create_keyspace("strong", mode="quorum", exist_ok=True)
    with pytest.raises(CoterieError, match="4 shards, not 2"):
        client.create_keyspace("strong", mode="strong", shards=2, exist_ok=True)
    with pytest.raises(CoterieError, match="merge strategy lww, not siblings"):
        client.create_keyspace("default", merge="siblings", exist_ok=True)


def test_unknown_keyspace_is_an_error_and_not_a_missing_key(client: Client) -> None:
    with pytest.raises(CoterieError) as raised:
        client.keyspace("missing").get("key")
    assert (raised.value.code, raised.value.outcome) == ("unknown_keyspace", Outcome.NOT_ATTEMPTED)


def test_client_and_cluster_agree_on_shards(cluster: Cluster, strong: Keyspace) -> None:
    keys = [b"cart:{42}:items", b"{42}{43}", b"{}{42}", b"{42", b"}{42}", b"\xff"]
    keys += [b"k" * length for length in range(1, 35)]
    assert [shard_number(key, 4) for key in keys] == [cluster.shard_of("strong", k) for k in keys]


def test_append_and_sets_return_the_new_size(strong: Keyspace) -> None:
    assert [strong.append("log", "ab"), strong.append("log", "c")] == [2, 3]
    assert strong.update_set("set", add=["tea", "milk"]) == 2
    assert strong.update_set("set", remove=["milk"]) == 1
    assert value_of(strong, "set") == b'["tea"]'
    with pytest.raises(TypeError):
        strong.update_set("set", add="tea")


def test_failed_condition_reports_the_current_value(strong: Keyspace) -> None:
    version = strong.put("cas", "first", condition=Condition.absent()).version
    with pytest.raises(ConditionFailedError) as raised:
        strong.put("cas", "second", condition=Condition.absent())
    assert (raised.value.value, raised.value.version) == (b"first", version)
    strong.put("cas", "second", condition=Condition.version(version))
    strong.delete("cas", condition=Condition.equals("second"))
    with pytest.raises(ConditionFailedError) as raised:
        strong.delete("cas", condition=Condition.present())
    assert raised.value.version is None


def test_numeric_conditions_compare_at_their_boundary(strong: Keyspace) -> None:
    strong.put("five", "5")
    for holds, fails in [
        (Condition.less_than(6), Condition.less_than(5)),
        (Condition.at_most(5), Condition.at_most(4)),
        (Condition.greater_than(4), Condition.greater_than(5)),
        (Condition.at_least(5), Condition.at_least(6)),
    ]:
        with pytest.raises(ConditionFailedError) as raised:
            strong.transact(op.check("five", holds), op.check("five", fails))
        assert raised.value.operation_index == 1


def test_increment_stays_within_its_bounds(strong: Keyspace) -> None:
    assert strong.increment("bounded", 2, max=2) == 2
    with pytest.raises(ConditionFailedError):
        strong.increment("bounded", max=2)
    with pytest.raises(ConditionFailedError):
        strong.increment("bounded", -3, min=0)
    assert strong.increment("bounded", -2, min=0) == 0


@pytest.mark.parametrize("prefix", ["range/", "{range}/"])
def test_range_is_scanned_counted_and_deleted_in_key_order(
    keyspace: Keyspace, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coterie._sync._keyspace.MAX_PAGE_ROWS", 3)
    keys = [prefix.encode() + bytes([byte]) for byte in b"\x00abcdef\xff"]
    for key in reversed(keys):
        keyspace.put(key, key)

    assert [(e.key_bytes, e.value) for e in keyspace.scan(prefix)] == [(key, key) for key in keys]
    assert [e.key_bytes for e in keyspace.scan(prefix, reverse=True, limit=4)] == keys[:3:-1]
    assert [e.key_bytes for e in keyspace.scan(start=keys[1], end=keys[5])] == keys[1:5]
    assert [e.key_bytes for e in keyspace.scan(prefix, keys_only=True)] == keys
    assert list(keyspace.scan(prefix, limit=0)) == []
    assert keyspace.count(prefix, start=keys[2]) == 6

    with pytest.raises(CoterieError, match="must not be empty"):
        keyspace.delete_range(prefix, end="")
    with pytest.raises(CoterieError, match="open-ended"):
        keyspace.delete_range(start=prefix)
    assert keyspace.delete_range(prefix, end=keys[6], dry_run=True) == 6
    assert keyspace.delete_range(prefix, end=keys[6]) == 6
    assert [e.key_bytes for e in keyspace.scan(prefix)] == keys[6:]


def test_unbounded_range_delete_is_rejected(keyspace: Keyspace) -> None:
    with pytest.raises(CoterieError) as raised:
        keyspace.delete_range()
    assert raised.value.code == "invalid_argument"


def test_transaction_returns_one_result_per_operation(strong: Keyspace) -> None:
    results = strong.transact(
        op.put("{t}a", "x"),
        op.append("{t}a", "y"),
        op.get_and_delete("{t}a"),
        op.get("{t}a"),
        op.increment("{t}b", 7),
        op.update_set("{t}c", add=["1", "2"]),
    ).results
    assert [(result.existed, result.value) for result in results[2:4]] == [
        (True, b"xy"),
        (False, None),
    ]
    assert [result.count for result in results[4:]] == [7, 2]


def test_transfers_across_shards_keep_the_total(strong: Keyspace) -> None:
    accounts = [f"account/{number}" for number in range(6)]
    assert len({shard_number(account.encode(), 4) for account in accounts}) > 1
    strong.transact(*(op.put(account, "100") for account in accounts))

    def transfer_and_audit(number: int) -> int:
        source = accounts[number % 6]
        target = accounts[(number * 5 + 1) % 6]
        strong.transact(op.increment(source, -number), op.increment(target, number))
        audit = strong.transact(*map(op.get, accounts))
        return sum(int(result.value or 0) for result in audit.results)

    with ThreadPoolExecutor(4) as pool:
        assert set(pool.map(transfer_and_audit, range(24))) == {600}

    before = [value_of(strong, account) for account in accounts]
    with pytest.raises(ConditionFailedError) as raised:
        strong.transact(*map(op.delete, accounts[:5]), op.increment(accounts[5], -601, min=0))
    assert raised.value.operation_index == 5
    assert [value_of(strong, account) for account in accounts] == before


def test_appends_and_get_and_set_take_a_ttl(strong: Keyspace) -> None:
    strong.append("ttl/append", "a", ttl=3600)
    strong.append_entry("ttl/entry", {"a": "b"}, ttl=3600)
    strong.get_and_set("ttl/swap", "a", ttl=3600)
    for key in "ttl/append", "ttl/entry", "ttl/swap":
        entry = strong.get(key)
        assert entry
        assert entry.receipt
        assert entry.receipt.expires_at_ms > 0


def test_get_and_set_returns_the_previous_value(strong: Keyspace) -> None:
    previous = [strong.get_and_set("swapped", value).value for value in ("", "a", "b")]
    assert previous == [None, b"", b"a"]


def test_keyspace_is_altered_and_dropped(proxied: Client) -> None:
    # All calls go to one node, because the others learn of a change later.
    proxied.create_keyspace("temporary")
    proxied.alter_keyspace("temporary", default_ttl=60)
    ttls = {each.name: each.default_ttl_ms for each in proxied.list_keyspaces()}
    assert ttls["temporary"] == 60_000
    proxied.drop_keyspace("temporary")
    with pytest.raises(CoterieError) as raised:
        proxied.keyspace("temporary").get("key")
    assert raised.value.code == "unknown_keyspace"


def test_keyspace_is_resharded_made_read_only_and_undropped(proxied: Client) -> None:
    proxied.create_keyspace("undone", mode="strong", shards=1).put("key", "value")
    proxied.drop_keyspace("undone")
    keyspace = proxied.undrop_keyspace("undone", new_name="redone")
    proxied.reshard_keyspace("redone", 2)
    proxied.set_read_only("redone", True)
    with pytest.raises(CoterieError) as raised:
        keyspace.put("key", "other")
    assert raised.value.code == "read_only"
    assert keyspace.get("key") is not None
    assert [each.shards for each in proxied.list_keyspaces() if each.name == "redone"] == [2]
    proxied.drop_keyspace("redone", purge=True)
    # The copy from before the resharding is purged only by its name in the trash.
    with pytest.raises(CoterieError, match="redone~") as raised:
        proxied.drop_keyspace("redone", purge=True)
    [trashed] = [word for word in str(raised.value).split() if word.startswith("redone~")]
    proxied.drop_keyspace(trashed.rstrip(";"), purge=True)
    with pytest.raises(CoterieError):
        proxied.undrop_keyspace("redone")
