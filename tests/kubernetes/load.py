"""HTTP clients that never retry, so that every failed request is visible."""

import http.client
import itertools
import ssl
import threading
import time

KEYSPACES = ("default", "orders")
# A slow machine must not cause failures. The test reports the highest latency instead.
REQUEST_TIMEOUT_SECONDS = 10
PAUSE_SECONDS = 0.1
MAX_PRINTED_FAILURES = 10


class Client(http.client.HTTPConnection):
    """A TLS connection that reopens only after it was closed in an orderly way."""

    def __init__(self, address, ca_file, token):
        super().__init__(address, 7400, timeout=2 * REQUEST_TIMEOUT_SECONDS)
        self.tls = ssl.create_default_context(cafile=ca_file)
        self.headers = dict.fromkeys(("Accept", "Content-Type"), "application/octet-stream")
        if token:
            self.headers["Authorization"] = f"Bearer {token}"

    def connect(self):
        super().connect()
        self.sock = self.tls.wrap_socket(self.sock, server_hostname="coterie.shop.svc")

    def call(self, method, path, body=None):
        """Returns the status and the body of the response."""
        if path.startswith("/v1/kv/"):
            path += f"?timeout={REQUEST_TIMEOUT_SECONDS}s"
        self.request(method, path, body, self.headers)
        response = self.getresponse()
        return response.status, response.read().decode()

    def expect(self, expected_status, method, path, body=None):
        """Checks the status of the response, and returns its body."""
        status, text = self.call(method, path, body)
        assert status == expected_status, f"{method} {path}: {status} {text}"
        return text


class Load:
    """Writes new keys and reads them back, in a quorum keyspace and in a strong one.

    One client of each keyspace keeps its connection open. The other one connects for each request.
    """

    def __init__(self, connect, prefix):
        self.connect = connect
        self.prefix = prefix
        # The paths of the acknowledged writes. The value of each key is its path.
        self.written = []
        self.latencies = []
        self.failures = []
        self.stopping = threading.Event()
        self.threads = [
            threading.Thread(target=self.work, args=(keyspace, keep_alive), daemon=True)
            for keyspace in KEYSPACES
            for keep_alive in (True, False)
        ]
        for thread in self.threads:
            thread.start()

    def work(self, keyspace, keep_alive):
        client = self.connect()
        for number in itertools.count():
            if self.stopping.is_set():
                return
            path = f"/v1/kv/{keyspace}/{self.prefix}-{'pooled' if keep_alive else 'single'}-{number}"
            if self.send(client, "PUT", path, keep_alive):
                self.written.append(path)
                self.send(client, "GET", path, keep_alive)
            else:
                # The Service has a new address after a reinstallation.
                client = self.connect()

    def send(self, client, method, path, keep_alive):
        """Sends one request, records its outcome, and returns whether it succeeded."""
        time.sleep(PAUSE_SECONDS)
        started = time.monotonic()
        try:
            status, body = client.call(method, path, path if method == "PUT" else None)
        except (OSError, http.client.HTTPException) as error:
            status, body = None, repr(error)
        self.latencies.append(time.monotonic() - started)
        succeeded = status == 200 and (method == "PUT" or body == path)
        if not succeeded:
            self.failures.append(f"{time.strftime('%T')} {method} {path}: {status} {body}")
            if len(self.failures) <= MAX_PRINTED_FAILURES:
                print(self.failures[-1])
        if not (succeeded and keep_alive):
            client.close()
        return succeeded

    def stop(self):
        """Stops the clients, and returns a summary of their requests."""
        assert all(thread.is_alive() for thread in self.threads), "a client has crashed"
        self.stopping.set()
        for thread in self.threads:
            thread.join()
        counts = f"{len(self.latencies)} requests, {len(self.failures)} failed"
        return f"{counts}, the slowest in {max(self.latencies):.2f} s"
