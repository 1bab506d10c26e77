"""Exercises Coterie with redis-py, using both its standalone and its cluster client.

    python clients.py PORT
"""

import sys

from redis import Redis
from redis.cluster import RedisCluster

PAGES = {b"page:%d" % number: b"%d" % number for number in range(100)}


def check_values(client):
    assert client.ping()
    assert client.set("greeting", "hello", ex=1000)
    assert 0 < client.ttl("greeting") <= 1000
    assert client.persist("greeting") and client.ttl("greeting") == -1
    assert client.set("greeting", "hi", nx=True) is None
    assert client.getdel("greeting") == b"hello" and client.get("greeting") is None
    assert client.incrby("visits", 5) == 5 and client.decr("visits") == 4
    assert client.sadd("tags", "tea", "milk", "tea") == 2
    assert set(client.smembers("tags")) == {b"tea", b"milk"}
    assert client.sismember("tags", "tea") and client.type("tags") == b"set"


def check_pipelines(client):
    with client.pipeline() as pipe:
        for page, text in PAGES.items():
            pipe.set(page, text)
        assert pipe.execute() == [True] * len(PAGES)
    assert client.mget(PAGES) == list(PAGES.values())
    assert set(client.scan_iter("page:*", count=7)) == set(PAGES)


def check_locks(client):
    with client.lock("deploy", timeout=60) as lock:
        assert lock.owned()
        assert not client.lock("deploy", timeout=60).acquire(blocking=False)
    assert not lock.locked()
    # The second acquire waits until the first lock expires.
    assert client.lock("deploy", timeout=0.3).acquire(blocking=False)
    assert client.lock("deploy", timeout=60).acquire(blocking_timeout=30)


def check_cluster(client):
    assert len(client.get_nodes()) == 3
    assert client.mget_nonatomic(PAGES) == list(PAGES.values())
    with client.pipeline() as pipe:
        for page in PAGES:
            pipe.get(page)
        assert pipe.execute() == list(PAGES.values())
    with client.pipeline(transaction=True) as pipe:
        pipe.incr("{cart}items")
        pipe.sadd("{cart}goods", "tea")
        assert pipe.execute() == [1, 1]
    assert sorted(client.scan_iter("page:*")) == sorted(PAGES)
    assert sorted(client.keys("page:*", target_nodes=client.PRIMARIES)) == sorted(PAGES)
    assert client.delete(*PAGES) == len(PAGES)


port = int(sys.argv[1])
for protocol in (2, 3):
    with Redis(port=port, protocol=protocol) as plain:
        for check in (check_values, check_pipelines, check_locks):
            check(plain)
        plain.delete("visits", "tags", "deploy")
with RedisCluster(host="127.0.0.1", port=port) as cluster_client:
    check_cluster(cluster_client)
print("redis-py checks passed")
