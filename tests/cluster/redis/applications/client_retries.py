"""Checks that the automatic retries of redis-py neither repeat nor lose commands.

    python client_retries.py COTERIE [FIRST_PORT]

COTERIE is the binary. The script starts three nodes, and runs counters, pipelines and queues through
drains, a rolling restart and outages. Drains and restarts must be invisible. In an outage, a command
may be repeated or lose its reply only if it was already proposed when its client gave up.
"""

import itertools
import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

from redis import Redis, RedisError
from redis.backoff import NoBackoff
from redis.retry import Retry

COTERIE = os.path.abspath(sys.argv[1])
FIRST_PORT = int(sys.argv[2]) if len(sys.argv) > 2 else 17500
TIMEOUT_SECONDS = 60
PIPELINE_COMMANDS = 2000
BACKLOG_JOBS = 10_000
# The options of a client that gives up several times during one outage.
SHORT_TIMEOUT = {"socket_timeout": 1, "retry": Retry(NoBackoff(), -1)}

names = (f"client-{number}" for number in itertools.count())


def wait_until(condition, description):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {description}"
        time.sleep(0.05)


class Node:
    def __init__(self, index, directory):
        self.name = f"n{index + 1}"
        self.port = FIRST_PORT + 2 * index
        self.log = Path(directory, f"{self.name}.log")
        self.command = [COTERIE, "serve", f"--name={self.name}", "--partitions=8"]
        self.command += [f"--data-dir={directory}/{self.name}", f"--listen=127.0.0.1:{self.port}"]
        self.command += [f"--peer-listen=127.0.0.1:{self.port + 1}"]
        self.command += [f"--seeds=127.0.0.1:{FIRST_PORT + 1}"] if index else []
        self.process = None

    def start(self):
        with self.log.open("a") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log)
        wait_until(self.is_ready, f"{self.name} to be ready")

    def is_ready(self):
        assert self.process.poll() is None, self.log.read_text()[-4000:]
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with opener.open(f"http://127.0.0.1:{self.port}/readyz", timeout=TIMEOUT_SECONDS):
                return True
        except OSError:
            return False

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def run(self, *arguments):
        """Runs a CLI command against this node until it succeeds."""
        command = [COTERIE, "--node", f"127.0.0.1:{self.port}", *arguments]
        wait_until(lambda: subprocess.run(command, capture_output=True).returncode == 0, command)

    def become_leader(self):
        self.run("leader", "transfer", "redis-0", self.name)


class Client(threading.Thread):
    """A thread that repeats one operation. It reconnects to each node in turn, like a DNS client."""

    by_host = {}

    def __init__(self, nodes, operation, pause, options):
        super().__init__(name=next(names), daemon=True)
        self.nodes = itertools.cycle(nodes)
        self.operation = operation
        self.pause = pause
        self.connect_times = []
        self.successes = 0
        self.errors = []
        self.stopping = threading.Event()
        Client.by_host[self.name] = self
        self.redis = Redis(host=self.name, **options)

    def next_port(self):
        self.connect_times.append(time.monotonic())
        return next(self.nodes).port

    def run(self):
        while not self.stopping.wait(self.pause):
            try:
                self.operation(self.redis)
                self.successes += 1
            except RedisError as error:
                self.errors.append(error)
        self.redis.close()

    def max_doubtful_operations(self, recovered_at):
        """Returns how many operations may have been proposed without their reply being received.

        Nothing is proposed without a majority, except the operation that was in flight when the
        outage began. After the outage, each reconnect may follow another such operation.
        """
        if recovered_at is None:
            assert not self.errors, f"the application received {self.errors[0]!r}"
            return 0
        return 1 + sum(at >= recovered_at for at in self.connect_times) + len(self.errors)


def resolve(host, port, *arguments, lookup=socket.getaddrinfo, **options):
    if client := Client.by_host.get(host):
        host, port = "127.0.0.1", client.next_port()
    return lookup(host, port, *arguments, **options)


class Increments:
    """Increments a counter with single commands, or with pipelines of `size` commands."""

    def __init__(self, nodes, size, transaction=False, options={}):
        self.key = next(names)
        self.size = size
        self.transaction = transaction
        # Large pipelines follow each other directly, so that a drain meets one of them.
        pause = 0 if size == PIPELINE_COMMANDS else 0.01
        self.clients = [Client(nodes, self.increment, pause, options)]

    def increment(self, redis):
        if self.size == 1:
            redis.incr(self.key)
            return
        pipeline = redis.pipeline(transaction=self.transaction)
        for _ in range(self.size):
            pipeline.incr(self.key)
        pipeline.execute()

    def check(self, redis, recovered_at):
        [client] = self.clients
        extra = int(redis.get(self.key)) - client.successes * self.size
        allowed = client.max_doubtful_operations(recovered_at) * self.size
        assert 0 <= extra <= allowed, f"{extra} extra increments in batches of {self.size}"


class Queue:
    """Pushes and pops numbered jobs. Without a backlog, the consumer is usually blocked."""

    def __init__(self, nodes, redis, backlog, options={}):
        self.key = next(names)
        self.numbers = itertools.count(backlog)
        self.pushed = list(range(backlog))
        self.popped = []
        if backlog:
            redis.rpush(self.key, *self.pushed)
        producer = Client(nodes, self.push, 0.02, options)
        self.clients = [producer, Client(nodes, self.pop, 0.02 if backlog else 0, options)]

    def push(self, redis):
        number = next(self.numbers)
        redis.rpush(self.key, number)
        self.pushed.append(number)

    def pop(self, redis):
        if popped := redis.blpop([self.key], timeout=1):
            self.popped.append(int(popped[1]))

    def check(self, redis, recovered_at):
        producer, consumer = self.clients
        seen = Counter(self.popped + [int(job) for job in redis.lrange(self.key, 0, -1)])
        repeated = sum(seen.values()) - len(seen)
        lost = set(self.pushed) - set(seen)
        assert repeated <= producer.max_doubtful_operations(recovered_at), f"{repeated} repeated jobs"
        assert len(lost) <= consumer.max_doubtful_operations(recovered_at), f"lost jobs {lost}"


def wait_for_progress(clients):
    for client, before in [(client, client.successes) for client in clients]:
        wait_until(lambda: client.successes >= before + 2, f"progress of {client.name}")


def run_scenario(title, nodes, disturb, has_short_timeouts=False):
    """Runs all workloads through `disturb`, which returns the time at which an outage ended, if any.

    The clients start on the first of `nodes`. Returns whether all checks have passed.
    """
    started = time.monotonic()
    redis = Redis(host="127.0.0.1", port=nodes[0].port)
    workloads = [Increments(nodes, 1), Increments(nodes, 10, transaction=True)]
    workloads += [Increments(nodes, PIPELINE_COMMANDS)]
    workloads += [Queue(nodes, redis, 0), Queue(nodes, redis, BACKLOG_JOBS)]
    if has_short_timeouts:
        workloads += [Increments(nodes, 1, options=SHORT_TIMEOUT)]
        workloads += [Queue(nodes, redis, BACKLOG_JOBS, SHORT_TIMEOUT)]
    redis.close()
    clients = [client for workload in workloads for client in workload.clients]
    for client in clients:
        client.start()
    wait_for_progress(clients)
    recovered_at = disturb(nodes[0])
    wait_for_progress(clients)
    for client in clients:
        client.stopping.set()
    wait_until(lambda: not any(client.is_alive() for client in clients), "the clients to stop")
    failures = []
    for workload in workloads:
        try:
            workload.check(redis, recovered_at)
        except AssertionError as failure:
            failures.append(str(failure))
    redis.close()
    print(f"{title}: {'; '.join(failures) or 'ok'} ({time.monotonic() - started:.0f} s)", flush=True)
    return not failures


def drain(node):
    node.run("node", "drain", "--wait")
    node.run("node", "resume")


def restart(node):
    node.run("node", "check-stop", "--wait")
    node.process.terminate()
    assert node.process.wait(TIMEOUT_SECONDS) == 0, node.log.read_text()[-4000:]
    node.start()


def hang(nodes, seconds):
    for node in nodes:
        node.process.send_signal(signal.SIGSTOP)
    time.sleep(seconds)
    recovered_at = time.monotonic()
    for node in nodes:
        node.process.send_signal(signal.SIGCONT)
    return recovered_at


def run_scenarios(nodes):
    """Yields whether each scenario has passed."""
    first, *others = nodes
    for role, leader in [("leader", first), ("follower", others[0])]:
        leader.become_leader()
        yield run_scenario(f"drain of the {role}", nodes, drain)
    for index, node in enumerate(nodes):
        yield run_scenario(f"restart of {node.name}", nodes[index:] + nodes[:index], restart)
    for seconds, leader in [(3, others[0]), (7, first), (15, others[0])]:
        leader.become_leader()
        title = f"outage of {seconds} s with {leader.name} as the leader"
        yield run_scenario(title, [first], lambda _: hang(others, seconds), leader is first)


def main():
    socket.getaddrinfo = resolve
    with tempfile.TemporaryDirectory() as directory, ExitStack() as processes:
        nodes = [Node(index, directory) for index in range(3)]
        for node in nodes:
            processes.callback(node.kill)
            node.start()
        # The first command creates the database. Its replicas may be added afterward.
        Redis(host="127.0.0.1", port=nodes[0].port, socket_timeout=TIMEOUT_SECONDS).set("key", 1)
        nodes[0].run("node", "check-stop", "--wait")
        results = list(run_scenarios(nodes))
    sys.exit(0 if all(results) else 1)


main()
