"""Uses a client that was generated from the OpenAPI document.

Usage: client.py URL STRICT_DOCUMENT

It also checks the responses that random requests rarely or never produce, such as watch events,
against their schemas.
"""

import json
import sys
import time
from http import HTTPStatus

import jsonschema_rs
from coterie_client import Client
from coterie_client.api.keys import delete_key, get_key, put_key
from coterie_client.api.keyspaces import list_keys
from coterie_client.api.monitoring import get_overview, get_status
from coterie_client.models import TextValue

client = Client(sys.argv[1], raise_on_unexpected_status=True)
with open(sys.argv[2]) as file:
    components = json.load(file)["components"]


def put(key, value, **options):
    body = TextValue(value=value)
    return put_key.sync_detailed("strong", key, client=client, body=body, timeout="30s", **options)


def get(key):
    return get_key.sync("strong", key, client=client, timeout="30s")


def check_put_get_and_compare_and_set():
    key = "users/ö 1"
    created = put(key, "one", if_none_match="*")
    assert created.status_code == HTTPStatus.OK, created
    assert (get(key).value, get(key).version) == ("one", created.parsed.version)

    swapped = put(key, "two", if_match=created.headers["ETag"])
    assert swapped.status_code == HTTPStatus.OK, swapped
    stale = put(key, "three", if_match=created.headers["ETag"])
    assert stale.status_code == HTTPStatus.PRECONDITION_FAILED, stale
    assert (stale.parsed.code, stale.parsed.value) == ("condition_failed", "two"), stale
    validate("ErrorResponse", json.loads(stale.content))
    assert get(key).value == "two"

    delete_key.sync("strong", key, client=client, timeout="30s")
    assert get(key).code == "not_found"


def check_listing():
    expected = {f"item:{number}": str(number) for number in range(5)}
    for key, value in expected.items():
        put(key, value)
    listed = {}
    options = {"prefix": "item:", "limit": 2, "timeout": "30s"}
    while options.get("cursor", "") is not None:
        page = list_keys.sync("strong", client=client, **options)
        assert len(page.rows) <= 2
        listed.update((row.key, row.value) for row in page.rows)
        options["cursor"] = page.cursor
    assert listed == expected, listed


def check_monitoring():
    assert len(get_status.sync(client=client).members) == 3
    assert get_overview.sync(client=client).quorums.partitions > 0


def validate(name, body):
    schema = {"$ref": f"#/components/schemas/{name}", "components": components}
    jsonschema_rs.validate(schema, body)


def check_watch_events():
    http = client.get_httpx_client()
    with http.stream("GET", "/v1/kv/strong/watched?watch=true", timeout=60) as response:
        events = []
        for line in map(json.loads, response.iter_lines()):
            validate("WatchLine", line)
            if line["type"] == "created":
                put("watched", "one")
                delete_key.sync("strong", "watched", client=client, timeout="30s")
            events += [event["event"] for event in line.get("events", [])]
            if len(events) == 2:
                break
    assert events == ["put", "delete"], events


def check_rare_responses():
    transaction = [
        {"key": "{t}a", "put": "1"},
        {"key": "{t}a", "read": True},
        {"key": "{t}n", "add": 2**53},
        {"key": "{t}n", "expires_at_ms": int(time.time() + 3600) * 1000},
        {"key": "{t}s", "change_set": {"add": ["x"]}},
    ]
    batch = [
        {"op": "put", "key": "b", "value_hex": "ff", "ttl": "1h"},
        {"op": "get", "key": "b"},
        {"op": "get", "key": "missing"},
        {"op": "increment", "key": "b"},
    ]
    update = [
        {"field": "text", "set": "a"},
        {"field": "binary", "set_hex": "ff"},
        {"field": "counter", "increment": 1},
        {"field": "large", "increment": 2**53},
        {"field": "set", "add_elements": ["x"]},
    ]
    entry = {"fields": [{"name": "a", "value": "b"}, {"name_hex": "ff", "value_hex": "ff"}]}
    cases = [
        ("POST", "strong/log?op=append-entry&", entry, 200, "AppendedEntry"),
        ("GET", "strong/log?elements=true&", None, 200, "ElementPage"),
        ("POST", "strong?", {"operations": transaction}, 200, "KeyResult"),
        ("POST", "strong?op=batch&", {"operations": batch}, 200, "BatchResponse"),
        ("POST", "strong?op=write-batch&", {"operations": batch[:1]}, 200, "KeyResult"),
        ("GET", "strong/b?", None, 406, "ErrorResponse"),
        ("GET", "strong?", None, 200, "KeyPage"),
        ("PUT", "siblings/k?write_quorum=3&", {"value": "a"}, 200, "KeyResult"),
        ("PUT", "siblings/k?write_quorum=3&", {"value": "b"}, 200, "KeyResult"),
        ("GET", "siblings/k?", None, 300, "KeyResult"),
        ("POST", "record/set?op=update&", {"add": ["x"]}, 200, "KeyResult"),
        ("GET", "record/set?", None, 200, "KeyResult"),
        ("POST", "record/k?op=update&", {"operations": update}, 200, "KeyResult"),
        ("POST", "record/k?op=expire&ttl=1h&", None, 200, "KeyResult"),
        ("GET", "record/k?", None, 200, "KeyResult"),
        ("GET", "record?", None, 200, "KeyPage"),
    ]
    for method, path, body, status, schema in cases:
        response = client.get_httpx_client().request(method, f"/v1/kv/{path}timeout=30s", json=body)
        assert response.status_code == status, (method, path, response.text)
        validate(schema, response.json())


check_put_get_and_compare_and_set()
check_listing()
check_monitoring()
check_watch_events()
check_rare_responses()
print("the generated client works")
