"""A cluster of real `coterie serve` processes, a fault-injecting proxy and a load balancer."""

import contextlib
import os
import select
import signal
import socket
import socketserver
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar

import grpc

from coterie.v1.admin_pb2 import OwnersRequest, OwnersResponse
from coterie.v1.kv_pb2 import GetRequest

REPOSITORY = Path(__file__).parents[3]
BINARY = os.environ.get("COTERIE_TEST_BINARY", str(REPOSITORY / "target/debug/coterie"))
# Fixed ports must be outside the range that tests/support/ports.rs allocates from.
BASE_PORT = int(os.environ.get("COTERIE_TEST_PORT", "17400"))
# The limit in seconds for anything that is expected to happen. Only a failing test reaches it.
TIMEOUT = 60
# Settings and saved logins of the user who runs the tests must not affect the binary.
ENVIRONMENT = {"PATH": os.environ["PATH"]}

T = TypeVar("T")


def eventually(check: Callable[[], T | None]) -> T:
    """Polls until `check` returns a true value, and returns that value."""
    deadline = time.monotonic() + TIMEOUT
    while not (result := check()):
        assert time.monotonic() < deadline, "timed out waiting for a condition"
        time.sleep(0.05)
    return result


class Node:
    def __init__(self, directory: Path, port: int, *arguments: str, peer_offset: int = 1) -> None:
        self.address = f"127.0.0.1:{port}"
        self.data_dir = directory / str(port)
        self.log = directory / f"{port}.log"
        self._command = [BINARY, "serve", f"--name=node-{port}", f"--data-dir={self.data_dir}"]
        peer_address = f"127.0.0.1:{port + peer_offset}"
        self._command += [f"--listen={self.address}", f"--peer-listen={peer_address}"]
        self._command += ["--memory=512MiB", "--worker-threads=1", *arguments]
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Starts the node, unless it is running."""
        if self._process is None:
            with self.log.open("ab") as log:
                self._process = subprocess.Popen(
                    self._command, env=ENVIRONMENT, stdin=subprocess.DEVNULL, stdout=log, stderr=log
                )

    def kill(self) -> None:
        if process := self._process:
            process.kill()
            process.wait()
            self._process = None

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        """Stops the process for the duration of the block. Its connections stay open."""
        process = self._process
        assert process
        process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            process.send_signal(signal.SIGCONT)

    def cli(self, *arguments: str) -> str | None:
        """Runs a command against this node. Returns its output, or `None` if it failed."""
        command = [BINARY, "--node", self.address, *arguments]
        result = subprocess.run(
            command, env=ENVIRONMENT, stdout=subprocess.PIPE, text=True, timeout=TIMEOUT
        )
        return result.stdout if result.returncode == 0 else None


class Cluster:
    def __init__(self, directory: Path) -> None:
        first = Node(directory, BASE_PORT, "--expected-nodes=3")
        seeds = f"--seeds=127.0.0.1:{BASE_PORT + 1}"
        self.nodes = [first, *(Node(directory, BASE_PORT + offset, seeds) for offset in (10, 20))]
        self.addresses = [node.address for node in self.nodes]

    def start(self) -> None:
        """Starts the nodes that are not running, and waits until the cluster can lose any one."""
        for node in self.nodes:
            node.start()
        for node in self.nodes:
            eventually(lambda: node.cli("put", "ready", "yes", "--level=all", "--sloppy=false"))  # noqa: B023
        # Writes succeed before the Raft groups have all their voters, and before these catch up.
        for node in self.nodes:
            eventually(lambda: node.cli("node", "check-stop", "--allow-unavoidable"))  # noqa: B023

    def kill(self) -> None:
        for node in self.nodes:
            node.kill()

    def leader_of(self, keyspace: str, key: str) -> Node:
        def find() -> Node | None:
            with grpc.insecure_channel(self.addresses[0]) as channel:
                request = GetRequest(keyspace=keyspace, key=key).SerializeToString()
                send: Any = channel.unary_unary("/coterie.v1.Kv/Get")
                try:
                    _, call = send.with_call(request, timeout=TIMEOUT)
                    metadata = call.initial_metadata()
                except grpc.RpcError as error:
                    if error.code() != grpc.StatusCode.NOT_FOUND:
                        return None
                    metadata = error.trailing_metadata()
            leader = dict(metadata).get("coterie-leader")
            return next((node for node in self.nodes if node.address == leader), None)

        return eventually(find)

    def shard_of(self, keyspace: str, key: bytes) -> int:
        """Returns the shard of a key according to the cluster."""
        with grpc.insecure_channel(self.addresses[0]) as channel:
            request = OwnersRequest(keyspace=keyspace, key_bytes=key).SerializeToString()
            send: Any = channel.unary_unary("/coterie.v1.Admin/Owners")
            response = OwnersResponse.FromString(send(request, timeout=TIMEOUT))
        return int(response.group.rpartition("/")[2])


# Handles one request. It receives a function that forwards the request and returns the response.
Fault = Callable[[Callable[[], bytes], grpc.ServicerContext], bytes]


def lose_response(forward: Callable[[], bytes], context: grpc.ServicerContext) -> bytes:
    """Lets the cluster apply the request, and reports a broken connection."""
    forward()
    context.abort(grpc.StatusCode.UNAVAILABLE, "connection reset")


def reject(status: grpc.StatusCode, code: str, outcome: str) -> Fault:
    """Returns a fault that responds with a node's error instead of forwarding the request."""

    def fault(forward: Callable[[], bytes], context: grpc.ServicerContext) -> bytes:
        context.set_trailing_metadata((("coterie-code", code), ("coterie-outcome", outcome)))
        context.abort(status, "injected error")

    return fault


class Proxy(grpc.GenericRpcHandler):
    """Forwards unary calls to a node. Each `Kv` call consumes the first of `faults`, if any.

    `PrepareWrite` has its own faults, and is only counted.
    """

    def __init__(self, target: str) -> None:
        self.faults: list[Fault] = []
        self.kv_requests: list[bytes] = []
        self.prepare_faults: list[Fault] = []
        self.prepare_count = 0
        self._channel = grpc.insecure_channel(target)
        self._server = grpc.server(ThreadPoolExecutor(4), handlers=[self])
        self.address = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"
        self._server.start()

    def close(self) -> None:
        self._server.stop(None).wait()
        self._channel.close()

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        method = handler_call_details.method
        if method == "/coterie.v1.Kv/Pipeline":
            return None
        received: Any = handler_call_details.invocation_metadata
        metadata = tuple((name, value) for name, value in received if name == "idempotency-key")

        def handle(request: bytes, context: grpc.ServicerContext) -> bytes:
            def forward() -> bytes:
                send: grpc.UnaryUnaryMultiCallable[bytes, bytes] = self._channel.unary_unary(method)
                try:
                    return send(request, timeout=TIMEOUT, metadata=metadata)
                except grpc.RpcError as error:
                    trailers: Any = error.trailing_metadata()
                    context.set_trailing_metadata(trailers)
                    context.abort(error.code(), error.details() or "")

            if method == "/coterie.v1.Kv/PrepareWrite":
                self.prepare_count += 1
                if self.prepare_faults:
                    return self.prepare_faults.pop(0)(forward, context)
            elif method.startswith("/coterie.v1.Kv/"):
                self.kv_requests.append(request)
                if self.faults:
                    return self.faults.pop(0)(forward, context)
            return forward()

        return grpc.unary_unary_rpc_method_handler(handle)


class LoadBalancer(socketserver.ThreadingTCPServer):
    """Forwards each TCP connection to the address that is in `target` when it is accepted."""

    daemon_threads = True

    def __init__(self, target: str) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.address = f"127.0.0.1:{self.server_address[1]}"
        self.target = target
        # The targets of the open connections.
        self.connections: list[str] = []
        threading.Thread(target=self.serve_forever, args=(0.05,)).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()

    def finish_request(self, request: Any, client_address: Any) -> None:
        target = self.target
        host, _, port = target.rpartition(":")
        self.connections.append(target)
        with contextlib.suppress(OSError), socket.create_connection((host, int(port))) as node:
            self._relay(request, node)
        self.connections.remove(target)

    def _relay(self, client: socket.socket, node: socket.socket) -> None:
        """Copies data in both directions until either socket is closed."""
        while True:
            for source in select.select([client, node], [], [])[0]:
                data = source.recv(65536)
                if not data:
                    return
                (node if source is client else client).sendall(data)


class SlowLink(LoadBalancer):
    """Limits the rate of each connection, in each direction."""

    def __init__(self, target: str, bytes_per_second: float) -> None:
        super().__init__(target)
        self.copied_bytes = 0
        self._bytes_per_second = bytes_per_second

    def _relay(self, client: socket.socket, node: socket.socket) -> None:
        threading.Thread(target=self._copy, args=(node, client), daemon=True).start()
        self._copy(client, node)

    def _copy(self, source: socket.socket, destination: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(4096):
                self.copied_bytes += len(data)
                time.sleep(len(data) / self._bytes_per_second)
                destination.sendall(data)
