"""The Redis clients of the soak test.

Each line of input is a JSON array with the name of a method of `Application` and its arguments. Each
line of output is a `Reply` of python.rs. redis-py has the settings that the guide to failover
recommends, and RQ has its defaults.
"""

import json
import logging
import os
import sys
import threading
import time
from contextlib import suppress

import rq
import rq.results
from redis import RedisError, Sentinel
from redis.exceptions import BusyLoadingError, OutOfMemoryError, TryAgainError
from redis.sentinel import MasterNotFoundError

KEYSPACE = "redis-0"
TIMEOUTS = {"socket_timeout": 5, "socket_connect_timeout": 5}
SENTINEL_TIMEOUTS = {"socket_timeout": 0.5, "socket_connect_timeout": 0.5}
ERRORS_WITHOUT_EFFECT = (BusyLoadingError, MasterNotFoundError, OutOfMemoryError, TryAgainError)

# The length of each collection, and the number of stream entries that stay unacknowledged.
LENGTH = 150
PENDING = 5
# The same commands as in `write_in_transaction`.
SCRIPT = """
local counter, hash, list, set, zset, stream = unpack(KEYS)
local length, pending = tonumber(ARGV[1]), tonumber(ARGV[2])
local n = redis.call('INCR', counter)
redis.call('HSET', hash, n, -n)
redis.call('HDEL', hash, n - length)
redis.call('RPUSH', list, n)
redis.call('LTRIM', list, -length, -1)
redis.call('SADD', set, n)
redis.call('SREM', set, n - length)
redis.call('ZADD', zset, n, n)
redis.call('ZREMRANGEBYSCORE', zset, '-inf', n - length)
redis.call('XADD', stream, 'MAXLEN', length, n .. '-0', 'n', n)
if n == 1 then redis.call('XGROUP', 'CREATE', stream, 'group', 0) end
redis.call('XREADGROUP', 'GROUP', 'group', 'consumer', 'STREAMS', stream, '>')
redis.call('XACK', stream, 'group', math.max(n - pending, 0) .. '-0')
return n
"""

# Removes the counters of the jobs that the producer has lost track of.
RUNS_TTL_SECONDS = 1800


class Violation(Exception):
    """A guarantee does not hold."""


def expect(what, found, expected):
    if found != expected:
        raise Violation(f"{what}: found {found}, expected {expected}")


def reply(kind, content):
    print(json.dumps({kind: content}), flush=True)


def collection_keys(prefix):
    return [f"{prefix}:{name}" for name in ("counter", "hash", "list", "set", "zset", "stream")]


def run_job(number):
    """The job, which counts its executions."""
    with rq.get_current_job().connection.pipeline() as pipeline:
        pipeline.incr(f"runs:{number}").expire(f"runs:{number}", RUNS_TTL_SECONDS).execute()
    return 2 * number


class Application:
    def configure(self, nodes, ca, token):
        secure = {"password": token, "ssl": True, "ssl_ca_data": ca, "ssl_check_hostname": True}
        self.sentinel = Sentinel(
            nodes, sentinel_kwargs=SENTINEL_TIMEOUTS | secure, **TIMEOUTS, **secure
        )
        self.redis = self.sentinel.master_for(KEYSPACE)
        self.script = self.redis.register_script(SCRIPT)
        self.queue = rq.Queue(connection=self.redis)

    def write_in_script(self, prefix):
        return self.script(collection_keys(prefix), [LENGTH, PENDING])

    def write_in_transaction(self, prefix):
        counter, hash_, list_, set_, zset, stream = collection_keys(prefix)
        with self.redis.pipeline() as pipeline:
            pipeline.watch(counter)
            n = int(pipeline.get(counter) or 0) + 1
            pipeline.multi()
            pipeline.incr(counter)
            pipeline.hset(hash_, n, -n).hdel(hash_, n - LENGTH)
            pipeline.rpush(list_, n).ltrim(list_, -LENGTH, -1)
            pipeline.sadd(set_, n).srem(set_, n - LENGTH)
            pipeline.zadd(zset, {n: n}).zremrangebyscore(zset, "-inf", n - LENGTH)
            pipeline.xadd(stream, {"n": n}, id=f"{n}-0", maxlen=LENGTH, approximate=False)
            if n == 1:
                pipeline.xgroup_create(stream, "group", 0)
            pipeline.xreadgroup("group", "consumer", {stream: ">"})
            pipeline.xack(stream, "group", f"{max(n - PENDING, 0)}-0")
            expect("the watched counter", pipeline.execute()[0], n)
        return n

    def read_collections(self, prefix, keyspace):
        """Checks that the collections agree with their counter, and returns it."""
        is_copy = keyspace != KEYSPACE
        redis = self.sentinel.master_for(KEYSPACE, db=keyspace) if is_copy else self.redis
        counter, hash_, list_, set_, zset, stream = collection_keys(prefix)
        with redis.pipeline() as pipeline:
            pipeline.get(counter).hgetall(hash_).lrange(list_, 0, -1).smembers(set_)
            pipeline.zrange(zset, 0, -1, withscores=True).xrange(stream)
            pipeline.xpending_range(stream, "group", "-", "+", LENGTH)
            total, fields, items, members, scores, entries, pending = pipeline.execute()
        total = int(total or 0)
        numbers = range(1, total + 1)[-LENGTH:]
        expect(hash_, fields, {b"%d" % n: b"%d" % -n for n in numbers})
        expect(list_, items, [b"%d" % n for n in numbers])
        expect(set_, set(members), set(items))
        expect(zset, [tuple(pair) for pair in scores], list(zip(items, numbers)))
        expect(stream, entries, [(item + b"-0", {b"n": item}) for item in items])
        pending_ids = [entry["message_id"] for entry in pending]
        expect(f"pending in {stream}", pending_ids, [item + b"-0" for item in items[-PENDING:]])
        return total

    def job(self, number):
        job = rq.job.Job(f"job-{number}", connection=self.redis)
        job.origin = self.queue.name
        return job

    def enqueue_job(self, number):
        self.queue.enqueue("__main__.run_job", number, job_id=self.job(number).id)

    def wait_for_job(self, number):
        self.job(number).latest_result(timeout=2)

    def check_job(self, number):
        """Checks an acknowledged job, and returns its `JobState` of jobs.rs."""
        job = self.job(number)
        with self.redis.pipeline() as pipeline:
            pipeline.hget(job.key, "status").get(f"runs:{number}")
            pipeline.lrange(self.queue.key, 0, -1).lrange(self.queue.intermediate_queue_key, 0, -1)
            status, runs, queued, taken = pipeline.execute()
        if status is None or runs not in (None, b"1"):
            raise Violation(f"{job.id} has the status {status} after {runs} runs")
        if status == b"finished":
            expect(f"runs of {job.id}", runs, b"1")
            # A worker that misses the reply to its result adds a failure, so check the oldest one.
            results = [result.return_value for result in job.results()]
            expect(f"result of {job.id}", results[-1:], [2 * number])
            return "finished"
        if status == b"queued":
            expect(f"queue entries of {job.id}", (queued + taken).count(job.id.encode()), 1)
        return "queued" if job.id.encode() in queued else "taken"

    def delete_job(self, number):
        job = self.job(number)
        with self.redis.pipeline() as pipeline:
            pipeline.delete(job.key, rq.results.Result.get_key(job.id), f"runs:{number}")
            pipeline.zrem(self.queue.finished_job_registry.key, job.id).execute()

    def work(self):
        """Replies, and then runs a worker until the input is closed."""

        def exit_with_parent():
            sys.stdin.read()
            os._exit(0)

        threading.Thread(target=exit_with_parent, daemon=True).start()
        logging.disable()
        reply("ok", None)
        # A worker quits after most errors, and expects a supervisor to restart it.
        while True:
            with suppress(RedisError):
                rq.Worker([self.queue], connection=self.redis).work()
            time.sleep(1)


def main():
    application = Application()
    for line in sys.stdin:
        method, *arguments = json.loads(line)
        try:
            reply("ok", getattr(application, method)(*arguments))
        except Violation as violation:
            reply("violation", str(violation))
        except RedisError as error:
            kind = "rejected" if isinstance(error, ERRORS_WITHOUT_EFFECT) else "unknown"
            reply(kind, f"{type(error).__name__}: {method}: {str(error)[:500]}")


if __name__ == "__main__":
    main()
