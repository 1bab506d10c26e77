"""The fields of records and hashes. The first tests run in both modes."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import Proxy, lose_response
from coterie import Client, Condition, ConditionFailedError, CoterieError, FieldValue, Keyspace, op


@pytest.fixture(scope="module", params=["record", "strong"])
def keyspace(request: pytest.FixtureRequest, client: Client, strong: Keyspace) -> Keyspace:
    return strong if request.param == "strong" else client.create_keyspace("fields", merge="record")


def counter(keyspace: Keyspace, total: int) -> FieldValue:
    """Returns the form in which a keyspace reads a counter."""
    return str(total).encode() if keyspace.name == "strong" else total


def test_fields_are_set_incremented_and_read(keyspace: Keyspace) -> None:
    key = "fields/ada"
    result = keyspace.update(key, set={"name": "Ada", "photo": b"\xff"}, increment={"visits": 2})
    assert result.counts == {"visits": 2}
    assert keyspace.update(key, increment={"visits": -5}).counts == {"visits": -3}
    visits = counter(keyspace, -3)
    assert keyspace.get_fields(key) == {"name": b"Ada", "photo": b"\xff", "visits": visits}
    assert keyspace.get_fields(key, "visits", "missing") == {"visits": visits}
    assert keyspace.get_fields(key, "missing") == {}
    assert keyspace.get_fields("fields/nobody") == keyspace.get_fields("fields/nobody", "a") == {}


def test_removals_are_applied_first_and_the_last_one_deletes_the_key(keyspace: Keyspace) -> None:
    key = "fields/order"
    keyspace.update(key, set={"old": "1"}, increment={"total": 5})
    keyspace.update(key, increment={"total": 1}, remove=["old", "total"])
    assert keyspace.get_fields(key) == {"total": counter(keyspace, 1)}
    keyspace.update(key, remove=["total"])
    assert not keyspace.exists(key)


def test_failed_update_changes_no_field(keyspace: Keyspace) -> None:
    key = "fields/failed"
    keyspace.update(key, set={"name": "Ada"})
    with pytest.raises(CoterieError) as raised:
        keyspace.update(key, set={"city": "London"}, increment={"name": 1})
    assert raised.value.code == "wrong_value"
    assert keyspace.get_fields(key) == {"name": b"Ada"}


@pytest.mark.parametrize("names", [(), ("name",)])
def test_bare_value_has_no_fields(keyspace: Keyspace, names: tuple[str, ...]) -> None:
    keyspace.put("fields/bare", "value")
    with pytest.raises(CoterieError) as raised:
        keyspace.get_fields("fields/bare", *names)
    assert raised.value.code == "wrong_value"


def test_update_sets_a_ttl_and_otherwise_keeps_it(keyspace: Keyspace) -> None:
    key = "fields/timed"
    expires_at_ms = keyspace.update(key, set={"a": "1"}, ttl=3600).receipt.expires_at_ms
    keyspace.update(key, set={"b": "2"})
    entry = keyspace.get(key)
    assert expires_at_ms and entry and entry.expires_at_ms == expires_at_ms


def test_batch_updates_fields(keyspace: Keyspace) -> None:
    keyspace.write_batch(
        [op.update("{fields}a", set={"state": "new"}), op.update("{fields}b", increment={"n": 1})]
    )
    assert keyspace.get_fields("{fields}a") == {"state": b"new"}
    assert keyspace.get_fields("{fields}b") == {"n": counter(keyspace, 1)}


def test_stock_is_not_oversold(strong: Keyspace) -> None:
    strong.update("fields/item", set={"stock": "3"})

    def buy(buyer: int) -> int | None:
        try:
            return strong.update(
                "fields/item",
                increment={"stock": -1},
                set={f"buyer/{buyer}": ""},
                condition=Condition.at_least(1, field="stock"),
            ).counts["stock"]
        except ConditionFailedError:
            return None

    with ThreadPoolExecutor(8) as pool:
        assert sorted(left for left in pool.map(buy, range(8)) if left is not None) == [0, 1, 2]
    assert len(strong.get_fields("fields/item")) == 4


def test_conditions_apply_to_a_field_or_to_the_version(strong: Keyspace) -> None:
    key = "fields/checked"
    version = strong.update(key, set={"n": "5"}).receipt.version
    cases = [
        (Condition.version(version), Condition.version(version)),
        (Condition.absent(field="other"), Condition.absent(field="n")),
        (Condition.present(field="n"), Condition.present(field="other")),
        (Condition.equals("5", field="n"), Condition.equals("6", field="n")),
        (Condition.less_than(6, field="n"), Condition.less_than(5, field="n")),
        (Condition.at_most(5, field="n"), Condition.at_most(4, field="n")),
        (Condition.greater_than(4, field="n"), Condition.greater_than(5, field="n")),
        (Condition.at_least(5, field="n"), Condition.at_least(1, field="other")),
    ]
    for holds, fails in cases:
        strong.update(key, increment={"updates": 1}, condition=holds)
        with pytest.raises(ConditionFailedError):
            strong.update(key, increment={"updates": 1}, condition=fails)
    assert strong.get_fields(key, "updates") == {"updates": b"8"}


def test_transaction_updates_and_checks_fields(strong: Keyspace) -> None:
    strong.update("fields/from", set={"balance": "10"})
    transfer = [
        op.update("fields/to", increment={"balance": 7}, ttl=3600),
        op.check("fields/from", Condition.at_least(7, field="balance")),
        op.update("fields/from", increment={"balance": -7}, set={"last": "out"}),
    ]
    counts = [result.counts for result in strong.transact(*transfer).results]
    assert counts == [{"balance": 7}, {}, {"balance": 3}]
    with pytest.raises(ConditionFailedError) as raised:
        strong.transact(*transfer)
    assert raised.value.operation_index == 1
    assert strong.get_fields("fields/to") == {"balance": b"7"}


@pytest.mark.parametrize("count", [1, 1000])
def test_retried_update_is_applied_once(proxy: Proxy, proxied: Client, count: int) -> None:
    keyspace = proxied.keyspace("strong")
    key = f"fields/retried/{count}"
    increments = {str(number): number + 1 for number in range(count)}
    proxy.faults = [lose_response]
    assert keyspace.update(key, increment=increments).counts == increments
    assert len(proxy.kv_requests) >= 2
    assert keyspace.get_fields(key, "0") == {"0": b"1"}


def test_keyspace_rejects_the_updates_that_it_lacks(quorum: Keyspace, strong: Keyspace) -> None:
    with pytest.raises(CoterieError) as without_fields:
        quorum.update("fields/rejected", set={"name": "Ada"})
    with pytest.raises(CoterieError) as without_sets:
        strong.update("fields/rejected", add={"tags": ["a"]})
    assert without_fields.value.code == without_sets.value.code == "not_available"
