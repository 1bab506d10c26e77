#!/usr/bin/env python3
"""Copies one Redis database to Coterie, and verifies the copy.

Usage: copy_database.py SOURCE_URL TARGET_URL

Stop all writers first. Each key replaces the target's key of the same name, so an interrupted copy
can be run again. The exit status is 1 if any key was skipped or differs.
"""

import argparse
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import redis

# The number of keys that are copied concurrently. Concurrent writes share a disk sync.
THREADS = 32

# A collection is written in chunks, which keeps each command below the limits on one write.
CHUNK_ELEMENTS = 500
CHUNK_BYTES = 1 << 20

# For each type, the function that reads a whole value.
READERS = {
    b"string": lambda client, key: client.get(key),
    b"hash": lambda client, key: dict(client.hscan_iter(key, count=CHUNK_ELEMENTS)),
    b"set": lambda client, key: set(client.sscan_iter(key, count=CHUNK_ELEMENTS)),
    b"zset": lambda client, key: dict(client.zscan_iter(key, count=CHUNK_ELEMENTS)),
    b"list": lambda client, key: [
        item
        for start in range(0, client.llen(key), CHUNK_ELEMENTS)
        for item in client.lrange(key, start, start + CHUNK_ELEMENTS - 1)
    ],
}


def chunks(elements):
    """Yields the arguments of `elements`, which are tuples, in lists of bounded size."""
    chunk, size = [], 0
    for element in elements:
        chunk.extend(element)
        size += sum(len(part) for part in element)
        if len(chunk) >= CHUNK_ELEMENTS or size >= CHUNK_BYTES:
            yield chunk
            chunk, size = [], 0
    if chunk:
        yield chunk


def write_commands(kind, key, value):
    """Returns the commands that create a key."""
    if kind == b"string":
        return [("SET", key, value)]
    if kind == b"hash":
        name, elements = "HSET", value.items()
    elif kind == b"zset":
        name, elements = "ZADD", ((repr(score), member) for member, score in value.items())
    else:
        name, elements = "RPUSH" if kind == b"list" else "SADD", ((item,) for item in value)
    return [(name, key, *chunk) for chunk in chunks(elements)]


def copy_key(source, target, key):
    """Copies and verifies one key. Returns a description of the problem, if there is one."""
    kind = source.type(key)
    if kind == b"none":
        return None
    if kind not in READERS:
        return f"type {kind.decode()} is not supported"
    value = READERS[kind](source, key)
    ttl_ms = source.pttl(key)
    expires_at = time.time() + ttl_ms / 1000
    if ttl_ms == -2:  # The key expired while it was read.
        return None
    target.delete(key)
    for command in write_commands(kind, key, value):
        target.execute_command(*command)
    # Verify before setting the TTL, so that the key cannot expire during the comparison.
    is_equal = READERS[kind](target, key) == value
    if ttl_ms >= 0:
        target.pexpireat(key, round(expires_at * 1000))
    return None if is_equal else "the copy differs from the source"


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("source", help="for example, redis://old-server:6379/0")
    parser.add_argument("target", help="for example, redis://127.0.0.1:7400/0")
    arguments = parser.parse_args()
    source = redis.Redis.from_url(arguments.source)
    target = redis.Redis.from_url(arguments.target)

    def try_copy(key):
        try:
            return copy_key(source, target, key)
        except redis.ResponseError as error:
            return str(error)

    copied = failed = 0
    cursor = None
    with ThreadPoolExecutor(THREADS) as pool:
        while cursor != 0:
            cursor, keys = source.scan(cursor or 0, count=1000)
            keys = list(set(keys))  # Two threads must not copy the same key.
            for key, problem in zip(keys, pool.map(try_copy, keys)):
                if problem is None:
                    copied += 1
                else:
                    failed += 1
                    print(f"{key!r}: {problem}", file=sys.stderr)
    print(f"copied {copied} keys, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
