"""Runs 5,000 Celery jobs while the leader of their database is killed repeatedly.

    REDIS_URL=redis://127.0.0.1:7400/1 python celery_failover.py COTERIE DEV_OUTPUT

COTERIE is the binary, and DEV_OUTPUT a file with the output of `coterie dev`. The URL must name the
first node, which is never killed. Every job whose enqueue was acknowledged must have a result.
"""

import os
import re
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlparse

from celery_jobs import app, double
from redis import Redis
from support import URL, background, celery_worker, wait_until

JOBS = 5000
KILLS = 3
WORKERS = 3
PRODUCERS = 4

coterie = os.path.abspath(sys.argv[1])
url = urlparse(URL)
keyspace = "redis-" + url.path.lstrip("/")


@dataclass
class Node:
    name: str
    pid: int


def read_nodes():
    """Returns the nodes in the table that `coterie dev` prints."""
    rows = re.findall(r"^\s*(\S+) +\S+:\d+ +\S+:\d+ +(\d+) ", Path(sys.argv[2]).read_text(), re.M)
    return [Node(name, int(pid)) for name, pid in rows]


def transfer_leadership(node):
    command = [coterie, "--node", url.netloc, "leader", "transfer", keyspace, node.name]
    return subprocess.run(command).returncode == 0


def kill_as_leader(node, processes):
    """Makes the node the leader, kills it, and restarts it once another node has taken over."""
    wait_until(lambda: transfer_leadership(node), f"{node.name} to become the leader")
    command = Path(f"/proc/{node.pid}/cmdline").read_text().split("\0")[:-1]
    os.kill(node.pid, signal.SIGKILL)
    client.incr("kills")
    node.pid = processes.enter_context(background(*command)).pid


def enqueue(number):
    """Returns the ID of a new job. An error would fail the test: the node retries for its clients."""
    return double.delay(number).id


def wait_for_results(count):
    """Waits for about `count` results, and fails only if the workers stop making progress."""
    # Each result is a key, and Celery has a few more.
    while (keys := client.dbsize()) < count:
        wait_until(lambda: client.dbsize() >= min(keys + 50, count), f"more than {keys} results")


def find_missing(job_ids):
    """Returns the numbers of the jobs that do not have the right result."""
    stored = client.mget(app.backend.get_key_for_task(job_id) for job_id in job_ids)
    results = (value and app.backend.decode(value)["result"] for value in stored)
    return [number for number, result in enumerate(results) if result != 2 * number]


started = time.monotonic()
client = Redis.from_url(URL, socket_timeout=None)
client.set("kills", 0)
victims = read_nodes()[1:]
with ExitStack() as processes, ThreadPoolExecutor(PRODUCERS) as producers:
    for index in range(WORKERS):
        processes.enter_context(celery_worker(f"worker-{index}"))
    # Each kill happens while one share of the jobs is being enqueued and processed.
    job_ids = []
    share = JOBS // (KILLS + 1)
    for kill in range(KILLS + 1):
        enqueued = producers.map(enqueue, range(kill * share, (kill + 1) * share))
        if kill < KILLS:
            wait_for_results(kill * share + 50)
            kill_as_leader(victims[kill % len(victims)], processes)
        job_ids += enqueued
    wait_for_results(JOBS)
    wait_until(lambda: not find_missing(job_ids), "the last results")
print(f"{len(job_ids)} jobs survived {KILLS} leader kills in {time.monotonic() - started:.0f} s")
