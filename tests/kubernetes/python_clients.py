"""Python clients that know only the address of the Service."""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor

import coterie

# Enough that each of three pods almost certainly has one.
CLIENT_COUNT = 16
# A client that stayed on a useless pod would never recover, so this can be generous.
MAX_RECOVERY_SECONDS = 90


@contextlib.contextmanager
def connect_clients(address, ca_file, token):
    """Yields clients that each have their own open connection."""
    with contextlib.ExitStack() as stack:
        clients = []
        for _ in range(CLIENT_COUNT):
            client = coterie.Client(f"{address}:7400", ca=str(ca_file), token=token, discovery=False)
            clients.append(stack.enter_context(client))
            measure_recovery(client)
        yield clients


def measure_recovery(client):
    """Returns the seconds until the client has completed a write."""
    started = time.monotonic()
    while True:
        try:
            client.keyspace("default").put("python-client", "written")
            return time.monotonic() - started
        except coterie.CoterieError:
            if time.monotonic() - started > MAX_RECOVERY_SECONDS:
                raise
            time.sleep(0.1)


def measure_slowest_recovery(clients):
    with ThreadPoolExecutor(len(clients)) as pool:
        return max(pool.map(measure_recovery, clients))
