"""Checks that clients recover by themselves when their node is killed, and when it is frozen.

    python failover.py COTERIE [FIRST_PORT]

COTERIE is the binary. The script starts three nodes and HAProxy, and runs all clients through each
fault at once. The node that fails is also the leader, and stays down until all have recovered. The
clients have the settings that docs/how-to/use-a-redis-client.md#handle-node-failures recommends.
"""

import itertools
import json
import os
import signal
import sys
import tempfile
import threading
import time
import uuid
from contextlib import ExitStack, suppress
from pathlib import Path

from celery import Celery
from redis import Redis, RedisCluster, RedisError, Sentinel
from redis.cluster import ClusterNode
from support import background, celery_worker, start_cluster, wait_until

COTERIE = os.path.abspath(sys.argv[1])
FIRST_PORT = int(sys.argv[2]) if len(sys.argv) > 2 else 17520
PROXY_PORT = FIRST_PORT + 9
HOST = "127.0.0.1"
HAPROXY_CONFIG = Path(__file__).resolve().parents[4] / "examples/haproxy/haproxy.cfg"
TIMEOUTS = {"socket_timeout": 5, "socket_connect_timeout": 5}
SENTINEL_TIMEOUTS = {"socket_timeout": 0.5, "socket_connect_timeout": 0.5}
# The workers must keep up even on a busy machine, or a backlog would delay the new jobs.
PAUSE_SECONDS = 0.2


class Workload(threading.Thread):
    """Repeats an operation. Like a web application, it continues after an error."""

    def __init__(self, name):
        super().__init__(name=name, daemon=True)
        self.acknowledged = []
        self.errors = []
        self.stopping = threading.Event()

    def run(self):
        while not self.stopping.wait(PAUSE_SECONDS):
            try:
                self.acknowledged.append(self.operate())
            except Exception as error:
                self.errors.append(error)

    def stop(self):
        self.stopping.set()
        wait_until(lambda: not self.is_alive(), f"{self.name} to stop")


class Writer(Workload):
    """Adds numbers to a set."""

    def __init__(self, name, client):
        super().__init__(name)
        self.client = client
        self.key = uuid.uuid4().hex
        self.numbers = itertools.count()

    def operate(self):
        number = next(self.numbers)
        self.client.sadd(self.key, number)
        return number

    def find_completed(self, redis):
        return {int(number) for number in redis.smembers(self.key)}


class Jobs(Workload):
    """Enqueues Celery jobs for a worker that has the same settings."""

    def __init__(self, name, processes, url, **settings):
        super().__init__(name)
        self.queue = uuid.uuid4().hex
        settings |= {"task_default_queue": self.queue}
        self.app = Celery(broker=url, backend=url, config_source=settings, set_as_current=False)
        worker = celery_worker(self.queue, REDIS_URL=url, CELERY_SETTINGS=json.dumps(settings))
        processes.enter_context(worker)

    def operate(self):
        job_id = f"{self.queue}-{uuid.uuid4()}"
        self.app.send_task("celery_jobs.double", [1], task_id=job_id)
        return f"celery-task-meta-{job_id}".encode()

    def find_completed(self, redis):
        return set(redis.keys(f"celery-task-meta-{self.queue}-*"))


def sentinel_jobs(processes, nodes):
    sentinel = {"master_name": "mymaster", "sentinel_kwargs": SENTINEL_TIMEOUTS}
    broker = {**sentinel, **TIMEOUTS, "health_check_interval": 5, "client_name": "celery"}
    return Jobs(
        "Celery with Sentinel",
        processes,
        ";".join(f"sentinel://{HOST}:{node.port}/0" for node in nodes),
        broker_transport_options=broker,
        result_backend_transport_options=sentinel,
        redis_socket_timeout=5,
        redis_socket_connect_timeout=5,
    )


def cluster_writer(nodes):
    """Returns a writer whose primary is the first node."""
    client = RedisCluster(startup_nodes=[ClusterNode(HOST, node.port) for node in nodes], **TIMEOUTS)

    def refresh():
        nodes[0].become_leader()
        client.nodes_manager.initialize()
        return [primary.port for primary in client.get_primaries()] == [nodes[0].port]

    wait_until(refresh, f"{nodes[0].name} to be the primary")
    return Writer("redis-py with Cluster", client)


def connect_to(node, client):
    """Makes `node` the leader, and reconnects `client` until it gets there. Returns the client."""

    def reconnect():
        node.become_leader()
        client.connection_pool.disconnect()
        with suppress(RedisError):
            return client.info("server")["tcp_port"] == node.port

    wait_until(reconnect, f"a connection to {node.name}")
    return client


def wait_for_progress(workloads, redis):
    """Waits until each workload completes a new operation. Returns the seconds that each took."""
    started = time.monotonic()
    # The operation that is in flight is not new.
    first_new = {workload: len(workload.acknowledged) + 1 for workload in workloads}
    seconds = {}

    def have_progressed():
        for workload in set(workloads) - set(seconds):
            new = set(workload.acknowledged[first_new[workload] :])
            if new and new & workload.find_completed(redis):
                seconds[workload] = time.monotonic() - started
        return len(seconds) == len(workloads)

    try:
        wait_until(have_progressed, "progress")
    finally:
        for workload in set(workloads) - set(seconds):
            print(f"{workload.name} is stuck; last errors: {workload.errors[-3:]}", file=sys.stderr)
    return seconds


def run_fault(fault, nodes):
    """Sends the signal `fault` to the first node, which is also the first that clients query."""
    victim, survivor, _ = nodes
    redis = survivor.connect()
    addresses = [(HOST, node.port) for node in nodes]
    sentinel = Sentinel(addresses, sentinel_kwargs=SENTINEL_TIMEOUTS, **TIMEOUTS)
    # Without a timeout, only HAProxy can end a wait for a frozen node.
    proxied = Redis(HOST, PROXY_PORT, socket_timeout=None)
    writers = [
        Writer("redis-py with Sentinel", connect_to(victim, sentinel.master_for("mymaster"))),
        Writer("redis-py with HAProxy", connect_to(victim, proxied)),
        cluster_writer(nodes),
    ]
    with ExitStack() as processes:
        for writer in writers:
            processes.enter_context(writer.client)
        bystander = Jobs("Celery on another node", processes, f"redis://{HOST}:{survivor.port}/0")
        workloads = [*writers, bystander, sentinel_jobs(processes, nodes)]
        # Otherwise a backlog would build up while the workers start.
        wait_until(lambda: len(find_workers(nodes)) >= 2, "the workers to start")
        for workload in workloads:
            workload.start()
        wait_for_progress(workloads, redis)
        wait_until(lambda: attract_worker(victim, nodes), f"the worker to use {victim.name}")

        victim.process.send_signal(fault)
        for workload, seconds in wait_for_progress(workloads, redis).items():
            errors = len(workload.errors)
            print(f"{fault.name}: {workload.name} continued after {seconds:.1f} s, {errors} errors")
        for workload in workloads:
            workload.stop()

        # A node retries for its clients. Only a worker whose own node fails may lose a popped job.
        assert not bystander.errors, bystander.errors
        for workload in [*writers, bystander]:
            wait_until(
                lambda: set(workload.acknowledged) <= workload.find_completed(redis),
                f"all acknowledged operations of {workload.name}",
            )


def find_workers(nodes):
    """Returns the connections that wait for jobs, each with its node."""
    workers = []
    for node in nodes:
        with node.connect() as redis:
            workers += [(node, client) for client in redis.client_list() if client["cmd"] == "brpop"]
    return workers


def attract_worker(victim, nodes):
    """Returns whether the Sentinel worker waits for jobs at `victim`.

    An election on an overloaded machine can send it to another node. It must then connect again.
    """
    for node, client in find_workers(nodes):
        if client["name"] == "celery":
            if node is victim:
                return True
            victim.become_leader()
            node.connect().client_kill_filter(_id=client["id"])
    return False


def haproxy(nodes, directory):
    """Runs HAProxy with the published configuration, in which only the addresses are replaced."""
    config = HAPROXY_CONFIG.read_text().replace(":6379", f":{PROXY_PORT}")
    for number, node in enumerate(nodes, 1):
        config = config.replace(f"10.0.0.{number}:7400", f"{HOST}:{node.port}")
    path = Path(directory, "haproxy.cfg")
    path.write_text(config)
    return background("haproxy", "-n", "100", "-f", path)


def main():
    with tempfile.TemporaryDirectory() as directory, start_cluster(COTERIE, FIRST_PORT) as nodes:
        with haproxy(nodes, directory):
            run_fault(signal.SIGKILL, nodes)
            nodes[0].process.wait()
            nodes[0].start()
            nodes[1].run("node", "check-stop", "--wait")
            run_fault(signal.SIGSTOP, nodes[1:] + nodes[:1])


if __name__ == "__main__":
    main()
