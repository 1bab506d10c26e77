"""Checks that the automatic retries of redis-py neither repeat nor lose commands.

    python client_retries.py COTERIE [FIRST_PORT]

COTERIE is the binary. The script runs counters, pipelines and queues against two clusters of three
nodes at once. One cluster has drains and a rolling restart, which must be invisible to clients. The
other has outages of the majority and of the clients' own node. In those, a command may be repeated
or lose its reply only if it was already proposed when its client gave up.

An overloaded machine can stall a client until it times out, or in the middle of sending a pipeline.
Duplicates are documented for both cases, so the script counts such stalls and allows for them.
"""

import itertools
import multiprocessing
import os
import signal
import socket
import sys
import threading
import time
from collections import Counter

from redis import Connection, Redis, RedisError
from redis.backoff import NoBackoff
from redis.retry import Retry
from support import TIMEOUT_SECONDS, start_cluster, wait_until

COTERIE = os.path.abspath(sys.argv[1])
FIRST_PORT = int(sys.argv[2]) if len(sys.argv) > 2 else 17500
PIPELINE_COMMANDS = 2000
BACKLOG_JOBS = 1000
# The default read timeout of redis-py.
DEFAULT_TIMEOUT_SECONDS = 5
# A stopping node waits slightly longer than this for the rest of a pipeline.
MAX_SEND_SECONDS = 0.4
# The time that a node may take to notice a closed connection and cancel its command.
CANCEL_SECONDS = 1
# The options of a client that gives up several times during one outage.
SHORT_TIMEOUT = {"socket_timeout": 1, "retry": Retry(NoBackoff(), -1)}
# Without a handshake, the client also sends its command to a node that does not respond.
SHORT_TIMEOUT |= {"protocol": 2, "driver_info": None}

names = (f"client-{number}" for number in itertools.count())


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
        self.stalls = 0
        self.stopping = threading.Event()
        Client.by_host[self.name] = self
        self.redis = Redis(host=self.name, **options)
        self.redis.connection_pool.connection_class = TimedConnection

    def next_port(self):
        self.connect_times.append(time.monotonic())
        return next(self.nodes).port

    def run(self):
        while not self.stopping.wait(self.pause):
            started = time.monotonic()
            try:
                self.operation(self.redis)
                self.successes += 1
            except RedisError as error:
                self.errors.append(error)
            self.stalls += int((time.monotonic() - started) // DEFAULT_TIMEOUT_SECONDS)
        self.redis.close()

    def max_doubtful_operations(self, recovered_at):
        """Returns how many operations may have been proposed without their reply being received.

        Nothing is proposed without a majority, except the operation that was in flight when the
        outage began. From the end of the outage, each reconnect may follow another such operation.
        """
        if recovered_at is None:
            assert len(self.errors) <= self.stalls, f"the application received {self.errors[0]!r}"
            return self.stalls
        reconnects = sum(at >= recovered_at - CANCEL_SECONDS for at in self.connect_times)
        return 1 + reconnects + len(self.errors)


class TimedConnection(Connection):
    """A connection that records a stall if a pipeline is sent too slowly."""

    def send_packed_command(self, command, check_health=True):
        started = time.monotonic()
        try:
            super().send_packed_command(command, check_health)
        finally:
            if len(command) > 1 and time.monotonic() - started >= MAX_SEND_SECONDS:
                Client.by_host[self.host].stalls += 1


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
    redis = nodes[0].connect()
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
    stalls = sum(client.stalls for client in clients)
    details = f"{time.monotonic() - started:.0f} s, {stalls} stalls"
    print(f"{title}: {'; '.join(failures) or 'ok'} ({details})", flush=True)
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


def run_maintenance(nodes):
    """Yields whether each drain and restart has passed."""
    for role, leader in [("leader", nodes[0]), ("follower", nodes[1])]:
        leader.become_leader()
        yield run_scenario(f"drain of the {role}", nodes, drain)
    for index, node in enumerate(nodes):
        yield run_scenario(f"restart of {node.name}", nodes[index:] + nodes[:index], restart)


def run_outages(nodes):
    """Yields whether each outage has passed."""
    first, *others = nodes
    for seconds, leader in [(3, others[0]), (7, first), (15, others[0])]:
        leader.become_leader()
        title = f"outage of {seconds} s with {leader.name} as the leader"
        yield run_scenario(title, [first], lambda _: hang(others, seconds), leader is first)
    # Another node leads, so every command that the hung node forwards takes effect.
    others[0].become_leader()
    seconds = DEFAULT_TIMEOUT_SECONDS + 0.5
    title = f"hang of the clients' node for {seconds} s"
    yield run_scenario(title, [first], lambda node: hang([node], seconds), has_short_timeouts=True)


def run_cluster(run_scenarios, first_port):
    """Starts a cluster and runs scenarios against it. Exits with 0 if all have passed."""
    socket.getaddrinfo = resolve
    with start_cluster(COTERIE, first_port) as nodes:
        results = list(run_scenarios(nodes))
    sys.exit(0 if all(results) else 1)


def main():
    # Each cluster has its own process, so that its clients do not wait for the other's GIL.
    processes = [
        multiprocessing.Process(target=run_cluster, args=(scenarios, FIRST_PORT + 10 * index))
        for index, scenarios in enumerate([run_maintenance, run_outages])
    ]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    sys.exit(0 if all(process.exitcode == 0 for process in processes) else 1)


if __name__ == "__main__":
    main()
