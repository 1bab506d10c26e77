"""Runs applications whose only setting is the Redis URL in REDIS_URL.

    REDIS_URL=redis://127.0.0.1:7400/0 python test_applications.py

The database must be empty. The tests also pass against Redis.
"""

import asyncio
import os
import subprocess
import sys
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import bullmq
import django
import rq
from celery import chord
from celery_jobs import app, double, fail, fail_once, total
from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import caches
from faststream.redis import RedisBroker, StreamSub
from flask import Flask
from flask_limiter import Limiter
from redis import Redis
from redis.exceptions import LockNotOwnedError
from support import TIMEOUT_SECONDS, background, celery_worker, wait_until
from taskiq.api import run_receiver_task
from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

URL = os.environ["REDIS_URL"]

settings.configure(
    SECRET_KEY="only for tests",
    CACHES={
        "default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": URL},
        "django-redis": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": URL},
    },
)
django.setup()


def concurrently(action, count, threads=20):
    with ThreadPoolExecutor(threads) as executor:
        return list(executor.map(lambda _: action(), range(count)))


class Django(unittest.TestCase):
    def test_cache_backends(self):
        for name in settings.CACHES:
            with self.subTest(name):
                cache = caches[name]
                cache.set("user", {"name": "Zoë", "photo": bytes(range(256))})
                self.assertEqual(cache.get("user")["photo"], bytes(range(256)))
                self.assertFalse(cache.add("user", "other"))
                self.assertTrue(cache.touch("user", None))
                pages = {f"page:{number}": number for number in range(1500)}
                cache.set_many(pages)
                self.assertEqual(cache.get_many(pages), pages)
                self.assertEqual(cache.decr("page:7", 10), -3)
                cache.delete_many(pages)
                self.assertRaises(ValueError, cache.incr, "page:7")
                cache.set("brief", 1, timeout=1)
                wait_until(lambda: not cache.has_key("brief"), "the expiry")
                cache.clear()
                self.assertIsNone(cache.get("user"))

    def test_sessions(self):
        session = SessionStore()
        session["cart"] = ["tea"]
        session.create()
        first_key = session.session_key
        session.cycle_key()
        self.assertFalse(session.exists(first_key))
        self.assertEqual(SessionStore(session.session_key)["cart"], ["tea"])
        second_key = session.session_key
        session.flush()
        self.assertNotIn("cart", SessionStore(second_key))

    def test_concurrent_increments_are_not_lost(self):
        for name in settings.CACHES:
            with self.subTest(name):
                caches[name].set("visits", 0)
                counts = concurrently(lambda: caches[name].incr("visits"), 200)
                self.assertEqual(sorted(counts), list(range(1, 201)))

    def test_django_redis_extensions(self):
        cache = caches["django-redis"]
        cache.set_many({"report:1": 1, "report:2": 2}, timeout=1000)
        self.assertCountEqual(cache.keys("report:*"), ["report:1", "report:2"])
        self.assertGreater(cache.ttl("report:1"), 0)
        self.assertTrue(cache.persist("report:1"))
        self.assertEqual(cache.delete_pattern("report:*"), 2)
        self.assertEqual(cache.sadd("tags", "tea", 7), 2)
        self.assertEqual(cache.smembers("tags"), {"tea", 7})
        with cache.lock("report"):
            self.assertFalse(cache.lock("report").acquire(blocking=False))


class RateLimits(unittest.TestCase):
    def test_flask_limiter(self):
        for strategy in ("fixed-window", "moving-window", "sliding-window-counter"):
            with self.subTest(strategy):
                site = Flask(strategy)
                limiter = Limiter(
                    lambda: strategy,
                    app=site,
                    storage_uri=URL,
                    strategy=strategy,
                    default_limits=["25 per day"],
                    headers_enabled=True,
                )
                site.add_url_rule("/", "index", lambda: "welcome")
                statuses = concurrently(lambda: site.test_client().get("/").status_code, 60)
                self.assertEqual(sorted(statuses), [200] * 25 + [429] * 35)
                limiter.reset()
                response = site.test_client().get("/")
                self.assertEqual(response.headers["X-RateLimit-Remaining"], "24")

    def test_transaction_with_50_clients(self):
        def count_requests():
            with Redis.from_url(URL) as client:
                request = lambda: client.pipeline().incr("rate").expire("rate", 1000, nx=True)
                return [request().execute() for _ in range(40)]

        replies = sorted(sum(concurrently(count_requests, 50, threads=50), []))
        self.assertEqual(replies, [[count, count == 1] for count in range(1, 2001)])


class Lock(unittest.TestCase):
    def setUp(self):
        self.client = Redis.from_url(URL)
        self.addCleanup(self.client.close)

    def test_lock_is_exclusive(self):
        def increment():
            with self.client.lock("guard", timeout=TIMEOUT_SECONDS, sleep=0.01):
                self.client.set("guarded", int(self.client.get("guarded") or 0) + 1)

        concurrently(increment, 50, threads=5)
        self.assertEqual(self.client.get("guarded"), b"50")

    def test_only_the_owner_changes_a_lock(self):
        expired = self.client.lock("deploy", timeout=0.2)
        self.assertTrue(expired.acquire())
        with self.client.lock("deploy", timeout=1000, blocking_timeout=TIMEOUT_SECONDS) as lock:
            self.assertRaises(LockNotOwnedError, expired.release)
            lock.extend(5000)
            self.assertGreater(self.client.ttl("deploy"), 5000)
            lock.reacquire()
            self.assertLessEqual(self.client.ttl("deploy"), 1000)
        self.assertFalse(lock.locked())


class JobQueues(unittest.TestCase):
    def test_celery(self):
        with celery_worker("worker"):
            get = lambda result: result.get(timeout=TIMEOUT_SECONDS)
            self.assertEqual(get(double.delay(21)), 42)
            self.assertEqual(get(double.apply_async([1], countdown=0.2, priority=5)), 2)
            self.assertEqual(get((double.s(1) | double.s()).delay()), 4)
            self.assertEqual(get(chord(double.s(number) for number in range(20))(total.s())), 380)
            self.assertTrue(get(double.delay("x" * 800_000)) == "x" * 1_600_000)
            self.assertEqual(get(fail_once.delay()), 1)
            self.assertRaises(ValueError, get, fail.delay())
            # Remote control is broadcast through pub/sub.
            replies = app.control.ping(timeout=TIMEOUT_SECONDS, limit=1)
            self.assertEqual(replies, [{"celery@worker": {"ok": "pong"}}])

    def test_sidekiq(self):
        jobs = Path(__file__).resolve().with_name("sidekiq_jobs.rb")
        with background("sidekiq", "--require", jobs):
            subprocess.run(["ruby", "-W0", jobs], check=True)

    def test_rq(self):
        queue = rq.Queue(connection=self.enterContext(Redis.from_url(URL)))
        first = queue.enqueue("operator.mul", 6, 7)
        dependent = queue.enqueue("operator.neg", 1, depends_on=first)
        failing = queue.enqueue("operator.truediv", 1, 0, retry=rq.Retry(max=1))
        with background(sys.executable, "-m", "rq.cli", "worker", "--url", URL):
            # Results are stream entries, and this waits for one with a blocking read.
            wait_until(lambda: first.latest_result(timeout=1), "the first result")
            self.assertEqual([result.return_value for result in first.results()], [42])
            wait_until(lambda: dependent.return_value() == -1, "the dependent job")
            wait_until(lambda: failing in queue.failed_job_registry, "the failure")
            self.assertIn("ZeroDivisionError", failing.latest_result().exc_string)
            self.assertEqual(rq.Worker.count(queue=queue), 1)


class AsyncJobQueues(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self):
        asyncio.get_running_loop().set_debug(False)
        self.client = self.enterContext(Redis.from_url(URL))

    async def wait_until(self, condition, description):
        await asyncio.to_thread(wait_until, condition, description)

    async def wait_for_acknowledgments(self, stream):
        def is_consumed():
            [group] = self.client.xinfo_groups(stream)
            return group["pending"] == 0 and group["lag"] == 0

        await self.wait_until(is_consumed, "the acknowledgments")

    async def test_bullmq(self):
        async def process(job, _token):
            if job.name == "fail" or (job.name == "fail once" and job.attemptsMade == 0):
                raise ValueError("expected")
            if job.name == "total":
                return sum((await job.getChildrenValues()).values())
            await job.updateProgress(50)
            return 2 * job.data["n"]

        options = {"connection": URL}
        queue = bullmq.Queue("jobs", options)
        flows = bullmq.FlowProducer(URL)
        events = bullmq.QueueEvents("jobs", options | {"lastEventId": "0"})
        worker = bullmq.Worker("jobs", process, options)
        for resource in (queue, flows, events, worker):
            self.addAsyncCleanup(resource.close)
        results = []
        failures = []
        events.on("completed", lambda event, _id: results.append(event["returnvalue"]))
        events.on("failed", lambda event, _id: failures.append(event["failedReason"]))

        await queue.addBulk([{"name": "double", "data": {"n": n}} for n in range(1, 21)])
        await queue.add("double", {"n": 21}, {"delay": 200})
        await queue.add("double", {"n": 22}, {"priority": 5, "removeOnComplete": True})
        await queue.add("fail once", {"n": 23}, {"attempts": 2, "backoff": 100})
        await queue.add("fail", {})
        children = [{"name": "double", "queueName": "jobs", "data": {"n": n}} for n in (24, 25)]
        await flows.add({"name": "total", "queueName": "jobs", "data": {}, "children": children})

        await self.wait_until(lambda: len(results) + len(failures) >= 27, "the events")
        self.assertCountEqual(results, [*range(2, 52, 2), 98])
        self.assertEqual(len(failures), 1)
        self.assertEqual(await queue.getCompletedCount(), 25)
        self.assertGreater(await queue.get_workers_count(), 0)
        await queue.obliterate()
        self.assertEqual(await queue.getCompletedCount(), 0)

    async def test_taskiq_stream_broker(self):
        broker = RedisStreamBroker(URL).with_result_backend(RedisAsyncResultBackend(URL))

        @broker.task("triple")
        async def triple(number):
            return 3 * number

        await broker.startup()
        self.addAsyncCleanup(broker.shutdown)
        self.addCleanup(asyncio.create_task(run_receiver_task(broker)).cancel)
        tasks = [await triple.kiq(number) for number in range(20)]
        results = [await task.wait_result(timeout=TIMEOUT_SECONDS) for task in tasks]
        self.assertEqual([result.return_value for result in results], list(range(0, 60, 3)))
        await self.wait_for_acknowledgments("taskiq")

    async def test_faststream_consumer_group(self):
        broker = RedisBroker(URL, logger=None)
        received = []

        @broker.subscriber(stream=StreamSub("orders", group="billing", consumer="first"))
        async def receive(number: int):
            received.append(number)

        await broker.start()
        self.addAsyncCleanup(broker.stop)
        for number in range(20):
            await broker.publish(number, stream="orders")
        await self.wait_for_acknowledgments("orders")
        self.assertEqual(received, list(range(20)))


if __name__ == "__main__":
    unittest.main(verbosity=2)
