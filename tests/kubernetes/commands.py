"""Runs commands, and waits for conditions."""

import json
import shlex
import subprocess
import time

# Long enough for a rolling update on a busy machine.
TIMEOUT_SECONDS = 600


class CommandError(Exception):
    """A command exited with an error."""


def run(command, stdin=""):
    """Runs a command line without a shell, and returns its output."""
    result = subprocess.run(
        shlex.split(command), input=stdin, capture_output=True, text=True, timeout=TIMEOUT_SECONDS
    )
    if result.returncode != 0:
        raise CommandError(f"{command}: {result.stdout}{result.stderr}")
    return result.stdout.strip()


def create(kind, name, spec):
    """Creates a Kubernetes object of the core API group."""
    manifest = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
    run("kubectl create -f -", json.dumps(manifest))


def wait_until(description, check):
    """Repeats `check` until its commands succeed and it returns a true value."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        try:
            if outcome := check():
                return
        except CommandError as error:
            outcome = error
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting until {description}: {outcome}")
        time.sleep(2)
