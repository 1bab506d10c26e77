"""The settings of the gRPC channels: TLS, the token, the cluster ID and dead-node detection."""

import re
import threading
from os import PathLike
from pathlib import Path

import grpc

from coterie._retry import AttemptError
from coterie._routing import Lane, is_loopback

FilePath = str | PathLike[str]
Metadata = tuple[tuple[str, str], ...]

# The DNS name in every node's certificate. Nodes are verified by this name, because discovered
# nodes are known only by their IP addresses. Client certificates do not contain it.
NODE_NAME = "coterie-node"
# Names the client's cluster in a request, and the node's cluster in a response.
CLUSTER_ID_HEADER = "coterie-cluster-id"
# Names the leader of the shard in a response.
LEADER_HEADER = "coterie-leader"
# Lets a write return more than gRPC's default of 4 MiB. The channels have no limit of their own.
MAX_RESPONSE_BYTES = ("coterie-max-response-bytes", str(2**31 - 1))

CHANNEL_OPTIONS: dict[str, int | str] = {
    # Despite its name, this is the timeout of a connection attempt.
    "grpc.min_reconnect_backoff_ms": 2000,
    # Reconnect soon after a node has restarted. gRPC's default backoff grows to two minutes.
    "grpc.initial_reconnect_backoff_ms": 100,
    "grpc.max_reconnect_backoff_ms": 1000,
    # Detect a host that has disappeared: gRPC makes TCP close the connection if it cannot deliver a
    # ping in time. The node's response may wait behind other data on a slow link, so only the
    # timeout of a call limits that wait.
    "grpc.keepalive_time_ms": 1000,
    "grpc.keepalive_timeout_ms": 4000,
    "grpc.http2.ping_timeout_ms": 24 * 3600 * 1000,
    "grpc.http2.max_pings_without_data": 0,
    # Nodes limit the size of their responses, and operators can raise that limit.
    "grpc.max_receive_message_length": -1,
    # A name may resolve to many nodes. Each channel starts at a random one.
    "grpc.service_config": '{"loadBalancingConfig":[{"pick_first":{"shuffleAddressList":true}}]}',
    # Do not inherit the connections, and their backoff, from other clients in this process or from
    # the channel that this one replaces.
    "grpc.use_local_subchannel_pool": 1,
    # A proxy from the environment would see the token of a plaintext loopback connection.
    "grpc.enable_http_proxy": 0,
}

# The options that differ for the connection of watches.
WATCH_OPTIONS: dict[str, int | str] = {
    "grpc.http2.ping_timeout_ms": 10_000,
    # These probes are pings during a download. Other pings follow a second of silence.
    "grpc.http2.bdp_probe": 0,
}


class TransportSettings:
    """How a client connects and authenticates to every node."""

    def __init__(
        self,
        ca: FilePath | None,
        cert: FilePath | None,
        key: FilePath | None,
        token: str | None,
        cluster_id: str | None = None,
    ) -> None:
        if cluster_id is not None and not re.fullmatch("[0-9a-fA-F]{16}", cluster_id):
            raise ValueError(
                f"cluster_id {cluster_id!r} is not 16 hexadecimal digits; use the ID that "
                "`coterie status --verbose` prints"
            )
        self._cluster_id = cluster_id.lower() if cluster_id else None
        self._cluster_id_lock = threading.Lock()
        if (cert is None) != (key is None):
            raise ValueError("cert and key must be set together")
        if cert is not None and ca is None:
            raise ValueError("a client certificate requires TLS; set ca to the cluster's CA file")
        self._token = token.strip() if token else None
        if self._token and not (self._token.isascii() and self._token.isprintable()):
            raise ValueError("token must contain only printable ASCII characters")
        self._options = dict(CHANNEL_OPTIONS)
        self.credentials: grpc.ChannelCredentials | None = None
        if ca is not None:
            self._options["grpc.ssl_target_name_override"] = NODE_NAME
            self.credentials = grpc.ssl_channel_credentials(
                read_pem(ca), read_pem(key) if key else None, read_pem(cert) if cert else None
            )

    def options(self, lane: Lane) -> list[tuple[str, int | str]]:
        """Returns the options of a channel."""
        options = self._options | WATCH_OPTIONS if lane is Lane.WATCH else self._options
        return list(options.items())

    def is_private(self, address: str) -> bool:
        """Returns whether a token can be sent to `address` without exposing it to the network."""
        return self.credentials is not None or is_loopback(address)

    def metadata(self, address: str) -> Metadata:
        """Returns the metadata of a request to `address`."""
        metadata: Metadata = (MAX_RESPONSE_BYTES,)
        if self._token and self.is_private(address):
            metadata += (("authorization", f"Bearer {self._token}"),)
        if self._cluster_id:
            metadata += ((CLUSTER_ID_HEADER, self._cluster_id),)
        return metadata

    def check_cluster(self, address: str, cluster_id: object) -> None:
        """Learns the cluster ID from a response. It never changes afterward.

        Raises:
            AttemptError: The response is from another cluster. This is possible only for a request
                that was sent before the ID was known.
        """
        if not isinstance(cluster_id, str):
            return
        with self._cluster_id_lock:
            self._cluster_id = self._cluster_id or cluster_id
        if cluster_id != self._cluster_id:
            raise AttemptError.no_response(address, "the node belongs to another cluster")


def read_pem(path: FilePath) -> bytes:
    contents = Path(path).read_bytes()
    # gRPC would replace an empty CA file with the system's public CAs.
    if b"-----BEGIN " not in contents:
        raise ValueError(f"{path} is not a PEM file")
    return contents
