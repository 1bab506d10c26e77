"""Polling, child processes and clusters for the application tests."""

import os
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from contextlib import ExitStack, contextmanager
from pathlib import Path

from redis import Redis

TIMEOUT_SECONDS = 120


def wait_until(condition, description):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {description}"
        time.sleep(0.05)


@contextmanager
def background(*command, **environment):
    """Runs a command in this directory while the block runs. Prints its output if the block fails."""
    with tempfile.TemporaryFile("w+") as log:
        process = subprocess.Popen(
            command,
            cwd=Path(__file__).parent,
            env=os.environ | environment,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
        try:
            yield process
        except BaseException:
            log.seek(0)
            print(f"output of {command}:\n{log.read()[-8000:]}", file=sys.stderr)
            raise
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def celery_worker(name, **environment):
    arguments = ["--app", "celery_jobs", "worker", "--hostname", name, "--concurrency", "2"]
    return background(sys.executable, "-m", "celery", *arguments, **environment)


class Node:
    def __init__(self, coterie, index, directory, first_port):
        self.coterie = coterie
        self.name = f"n{index + 1}"
        self.port = first_port + 2 * index
        self.log = Path(directory, f"{self.name}.log")
        self.command = [coterie, "serve", f"--name={self.name}", "--partitions=8"]
        self.command += [f"--data-dir={directory}/{self.name}", f"--listen=127.0.0.1:{self.port}"]
        self.command += [f"--peer-listen=127.0.0.1:{self.port + 1}"]
        self.command += [f"--seeds=127.0.0.1:{first_port + 1}"] if index else []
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
        command = [self.coterie, "--node", f"127.0.0.1:{self.port}", *arguments]
        wait_until(lambda: subprocess.run(command, capture_output=True).returncode == 0, command)

    def connect(self):
        """Returns a client for setup and checks, which must not time out and resend a command."""
        return Redis(host="127.0.0.1", port=self.port, socket_timeout=TIMEOUT_SECONDS)

    def become_leader(self):
        self.run("raft", "transfer-leader", "redis-0", self.name)


@contextmanager
def start_cluster(coterie, first_port):
    """Runs three nodes with a fully replicated database 0 while the block runs."""
    with tempfile.TemporaryDirectory() as directory, ExitStack() as processes:
        nodes = [Node(coterie, index, directory, first_port) for index in range(3)]
        for node in nodes:
            processes.callback(node.kill)
            node.start()
        # The first command creates the database. Its replicas may be added afterward.
        nodes[0].connect().set("key", 1)
        nodes[0].run("node", "check-stop", "--wait")
        yield nodes
