"""Polling and child processes for the application tests."""

import os
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

# The only setting that the applications get.
URL = os.environ["REDIS_URL"]
TIMEOUT_SECONDS = 120


def wait_until(condition, description):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {description}"
        time.sleep(0.05)


@contextmanager
def background(*command):
    """Runs a command in this directory while the block runs. Prints its output if the block fails."""
    with tempfile.TemporaryFile("w+") as log:
        process = subprocess.Popen(
            command, cwd=Path(__file__).parent, stdout=log, stderr=log, start_new_session=True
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


def celery_worker(name):
    arguments = ["--app", "celery_jobs", "worker", "--hostname", name, "--concurrency", "2"]
    return background(sys.executable, "-m", "celery", *arguments)
