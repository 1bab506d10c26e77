"""Copies a database from a real Redis server to Coterie and back. Usage: test_copy_database.py URL"""

import subprocess
import sys
import tempfile
from pathlib import Path

import redis
from redis.backoff import ConstantBackoff
from redis.retry import Retry


def copy(source, target):
    script = Path(__file__).with_name("copy_database.py")
    return subprocess.run([sys.executable, script, source, target], capture_output=True, text=True)


def fill(client):
    client.mset({f"key:{number}": number for number in range(200)})
    client.set(b"\xff\x00", b"\x00\xff", ex=1000)
    client.hset("hash", mapping={f"field:{number}": number for number in range(1200)})
    client.rpush("list", *range(1200), 0)
    client.sadd("set", *range(1200))
    client.zadd("zset", {"third": 1 / 3, "last": float("inf"), "first": -1e300})
    client.expire("zset", 1000)


def contents(client):
    return {
        "strings": client.mget(b"\xff\x00", *(f"key:{number}" for number in range(200))),
        "hash": client.hgetall("hash"),
        "list": client.lrange("list", 0, -1),
        "set": client.smembers("set"),
        "zset": client.zrange("zset", 0, -1, withscores=True),
        "has_ttl": [0 < client.ttl(key) <= 1001 for key in (b"\xff\x00", "zset", "hash")],
    }


def check(socket, target_url):
    source_url = f"unix://{socket}"
    # The retries wait for the server to start.
    source = redis.Redis(unix_socket_path=socket, retry=Retry(ConstantBackoff(0.1), 300))
    target = redis.Redis.from_url(target_url)
    fill(source)
    expected = contents(source)

    result = copy(source_url, target_url)
    assert result.stdout == "copied 205 keys, 0 failed\n" and result.returncode == 0, result
    assert contents(target) == expected and target.dbsize() == 205

    # A second run replaces the first copy, and reports what it cannot copy.
    source.xadd("stream", {"field": "value"})
    result = copy(source_url, target_url)
    assert "type stream is not supported" in result.stderr and result.returncode == 1, result
    assert contents(target) == expected

    source.flushdb()
    result = copy(target_url, source_url)
    assert result.returncode == 0, result
    assert contents(source) == expected


with tempfile.TemporaryDirectory() as directory:
    path = f"{directory}/redis.sock"
    command = ["redis-server", "--port", "0", "--unixsocket", path, "--save", ""]
    with subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL) as server:
        try:
            check(path, sys.argv[1])
        finally:
            server.kill()
