"""The entry point of the client."""

from collections.abc import Iterable, Mapping
from datetime import timedelta
from typing import Literal, Self

from coterie._arguments import checked, checked_methods, require_positive
from coterie._model import Consistency, Level, NoTtl, Ttl, enum_name, to_milliseconds
from coterie._retry import Deadline, Idempotency, RetryState
from coterie._routing import Locality, RoutingTable
from coterie._transport import FilePath, TransportSettings
from coterie.aio._core import ClientCore, logger
from coterie.aio._keyspace import Keyspace, KeyspaceOptions
from coterie.v1 import keyspace_pb2


@checked_methods
class Client:
    """A client for one cluster. Create one per process, and share it between threads or tasks.

    Connections are opened on first use. Call `close`, or use the client as a context manager. An
    asyncio client belongs to the event loop of its first call, and raises `RuntimeError` on others.

    Args:
        nodes: One or more `host:port` addresses, as a list or separated by commas.
        timeout: The time limit of a call in seconds, including all its retries.
        ca: The cluster's CA certificate, as a PEM file. Enables TLS.
        token: A user's token. It is sent only over TLS or to a loopback address.
        cert: A client certificate, as a PEM file.
        key: The private key of `cert`, as a PEM file.
        cluster_id: The cluster's ID, as `coterie status --verbose` prints it. Nodes of other
            clusters reject the client's requests. Defaults to the cluster that responds first.
        discovery: Whether to also use the addresses that the cluster's members advertise. Disable
            it if the cluster is reachable only through a proxy or load balancer.
        region: The region whose nodes the client prefers, and to which local levels refer. Defaults
            to the region of the first node in `nodes` that responds. Requires `discovery`.
        zone: The zone of that region whose nodes the client prefers. Requires `discovery`.
        region_failover: Lets calls to a quorum keyspace fail over to another region even if their
            level is local or the keyspace's default. A read may then miss the client's own writes.
    """

    @checked
    def __init__(
        self,
        nodes: str | Iterable[str] = "127.0.0.1:7400",
        *,
        timeout: float = 5,
        ca: FilePath | None = None,
        token: str | None = None,
        cert: FilePath | None = None,
        key: FilePath | None = None,
        cluster_id: str | None = None,
        discovery: bool = True,
        region: str | None = None,
        zone: str | None = None,
        region_failover: bool = False,
    ) -> None:
        seeds = [node.strip() for node in (nodes.split(",") if isinstance(nodes, str) else nodes)]
        if not seeds:
            raise ValueError("nodes must contain at least one address")
        settings = TransportSettings(ca, cert, key, token, cluster_id)
        for seed in seeds:
            host, _, port = seed.rpartition(":")
            if not host or "/" in host or not port.isdecimal():
                raise ValueError(f"invalid node address {seed!r}; use host:port")
            if token and not settings.is_private(seed):
                raise ValueError(f"the token would be sent to {seed} in plaintext; set ca")
        if (region or zone) and not discovery:
            raise ValueError("region and zone require discovery; list only nodes in the region")
        locality = Locality(region or None, zone or None, region_failover)
        self._options = KeyspaceOptions(timeout)
        self._core = ClientCore(RoutingTable(seeds, discovery, locality), settings)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes all connections. Calls in flight and later calls fail."""
        await self._core.close()

    @property
    def nodes(self) -> list[str]:
        """The addresses of the configured nodes, followed by those discovered so far."""
        return self._core.routing.addresses()

    def keyspace(
        self,
        name: str = "default",
        *,
        timeout: float | None = None,
        level: Level | None = None,
        read_quorum: int | None = None,
        write_quorum: int | None = None,
        sloppy: bool | None = None,
        idempotent: bool = False,
        consistency: Consistency | None = None,
        max_staleness: float | timedelta | None = None,
    ) -> Keyspace:
        """Returns a handle whose calls use these options. Does not contact the cluster.

        Args:
            name: The name of the keyspace.
            timeout: Overrides the client's timeout.
            level: Which replicas must respond. Quorum keyspaces only.
            read_quorum: How many replicas must respond to a read (R). Overrides `level`.
            write_quorum: How many replicas must acknowledge a write (W). Overrides `level`.
            sloppy: Whether fallback nodes count toward W. Defaults to the node's setting. Quorum
                keyspaces only. `expire` and `delete_range` never use fallback nodes.
            idempotent: Also retries batches, `expire`, range deletes, and writes to siblings and
                records after an unknown outcome, unless they increment. Such a retry can overwrite
                a later write. A `put` or `delete` in a last-write-wins keyspace is always retried.
                With this option, it takes effect again instead of failing if a response is lost
                while another client overwrites the key.
            consistency: The freshness of reads. Strong keyspaces only.
            max_staleness: The maximum age of the data in seconds, for `stale` reads.
        """
        timeout = self._options.timeout if timeout is None else timeout
        options = KeyspaceOptions(
            timeout=timeout,
            level=level,
            idempotent=idempotent,
            consistency=consistency,
            max_staleness=max_staleness,
            read_quorum=read_quorum,
            write_quorum=write_quorum,
            sloppy=sloppy,
        )
        return Keyspace(self._core, name, options)

    async def create_keyspace(
        self,
        name: str,
        *,
        mode: Literal["quorum", "strong"] = "quorum",
        merge: Literal["lww", "siblings", "record"] | None = None,
        replication_factor: int | None = None,
        read_quorum: int | None = None,
        write_quorum: int | None = None,
        replicas: Mapping[str, int] | None = None,
        leader_region: str | None = None,
        read_level: Level | None = None,
        write_level: Level | None = None,
        shards: int | None = None,
        feed_retention: float | timedelta | None = None,
        default_ttl: float | timedelta | None = None,
        quota_bytes: int | None = None,
        quota_policy: Literal["reject", "evict"] | None = None,
        exist_ok: bool = False,
        force: bool = False,
    ) -> Keyspace:
        """Creates a keyspace, and returns a handle with the default options.

        `replication_factor`, `read_quorum` and `write_quorum` are N and the default R and W.
        `replicas` sets the number of replicas in each region, such as `{"eu": 3, "us": 3}`.
        `read_level` and `write_level` are the defaults of a quorum keyspace, and `leader_region` is
        the preferred region of a strong keyspace's leaders.

        `default_ttl` is the TTL in seconds of a key that is created or replaced without one.
        `feed_retention` enables the change feed, and keeps changes for that many seconds.
        `quota_bytes` limits the size of the data. At the limit, writes fail with the code
        `quota_exceeded`, unless `quota_policy` lets a strong keyspace evict keys.
        `force` allows more replicas than the cluster or a region has nodes.

        With `exist_ok`, an existing keyspace is used if it has the given settings. A keyspace that
        has been altered keeps its settings, and the differences are logged as a warning.
        """
        require_positive(
            replication_factor=replication_factor,
            read_quorum=read_quorum,
            write_quorum=write_quorum,
        )
        request = keyspace_pb2.CreateKeyspaceRequest(
            name=name,
            mode=enum_name("MODE", mode),
            merge=enum_name("MERGE", merge),
            replication_factor=replication_factor,
            read_quorum=read_quorum,
            write_quorum=write_quorum,
            region_replicas=replicas,
            leader_region=leader_region,
            read_level=enum_name("LEVEL", read_level),
            write_level=enum_name("LEVEL", write_level),
            shards=shards,
            feed_retention_ms=to_milliseconds(feed_retention),
            default_ttl_ms=default_ttl_ms(default_ttl),
            quota_bytes=quota_bytes,
            quota_policy=enum_name("QUOTA_POLICY", quota_policy),
            force=force,
            if_not_exists=exist_ok,
        )
        deadline = Deadline(self._options.timeout)
        idempotency = Idempotency.IDEMPOTENT if exist_ok else Idempotency.NON_IDEMPOTENT
        retry = RetryState(idempotency, deadline)
        response = await self._core.call(
            "Admin/CreateKeyspace", request, keyspace_pb2.KeyspaceResponse, retry
        )
        if response.differences:
            differences = "; ".join(response.differences)
            logger.warning("keyspace %r has been altered, and keeps %s", name, differences)
        self._core.cache_keyspace(response.definition)
        return self.keyspace(name)

    async def alter_keyspace(
        self,
        name: str,
        *,
        replication_factor: int | None = None,
        read_quorum: int | None = None,
        write_quorum: int | None = None,
        default_ttl: Ttl | None = None,
        feed_retention: float | timedelta | None = None,
        quota_bytes: int | None = None,
    ) -> None:
        """Changes the given settings of a keyspace, which `create_keyspace` describes.

        `NO_TTL` removes the default TTL, and 0 removes the change feed or the quota.
        """
        require_positive(
            replication_factor=replication_factor,
            read_quorum=read_quorum,
            write_quorum=write_quorum,
        )
        request = keyspace_pb2.AlterKeyspaceRequest(
            name=name,
            replication_factor=replication_factor,
            read_quorum=read_quorum,
            write_quorum=write_quorum,
            default_ttl_ms=default_ttl_ms(default_ttl),
            feed_retention_ms=to_milliseconds(feed_retention),
            quota_bytes=quota_bytes,
        )
        retry = RetryState(Idempotency.IDEMPOTENT, Deadline(self._options.timeout))
        await self._core.call("Admin/AlterKeyspace", request, keyspace_pb2.KeyspaceResponse, retry)

    async def set_read_only(self, name: str, read_only: bool, *, force: bool = False) -> None:
        """Disables or enables the writes to a keyspace, and waits until its replicas enforce that.

        `force` does not wait for unreachable members.
        """
        request = keyspace_pb2.SetReadOnlyRequest(keyspace=name, read_only=read_only, force=force)
        retry = RetryState(Idempotency.NON_IDEMPOTENT, Deadline(self._options.timeout))
        await self._core.call("Admin/SetReadOnly", request, keyspace_pb2.KeyspaceResponse, retry)

    async def reshard_keyspace(self, name: str, shards: int, *, timeout: float = 3600) -> None:
        """Copies a strong keyspace into `shards` shards, and moves the original to the trash.

        Reads continue and writes fail meanwhile. Locks, leases and watches end. The copy is
        cancelled after `timeout` seconds.
        """
        request = keyspace_pb2.ReshardKeyspaceRequest(name=name, shards=shards)
        retry = RetryState(Idempotency.NON_IDEMPOTENT, Deadline(timeout))
        response = await self._core.call(
            "Admin/ReshardKeyspace", request, keyspace_pb2.KeyspaceResponse, retry
        )
        self._core.cache_keyspace(response.definition)

    async def drop_keyspace(self, name: str, *, purge: bool = False) -> None:
        """Moves a keyspace to the trash for 24 hours. It is never retried after an unknown outcome.

        `purge` deletes the data permanently. `name` can then also be a name in the trash, such as
        `orders~17`.
        """
        request = keyspace_pb2.DropKeyspaceRequest(name=name, purge=purge)
        retry = RetryState(Idempotency.NON_IDEMPOTENT, Deadline(self._options.timeout))
        try:
            await self._core.call(
                "Admin/DropKeyspace", request, keyspace_pb2.DropKeyspaceResponse, retry
            )
        finally:
            self._core.evict_keyspace(name)

    async def undrop_keyspace(
        self, name: str, *, new_name: str | None = None, replace: bool = False, force: bool = False
    ) -> Keyspace:
        """Brings a keyspace back from the trash, and returns a handle with the default options.

        `name` is its name in the trash, such as `orders~17`, or its former name, which selects the
        keyspace that lost it last. It gets its former name, or `new_name`. `replace` moves the
        keyspace that has that name to the trash, and `force` does not wait for unreachable members.
        """
        request = keyspace_pb2.UndropKeyspaceRequest(
            name=name, new_name=new_name, replace_existing=replace, force=force
        )
        retry = RetryState(Idempotency.NON_IDEMPOTENT, Deadline(self._options.timeout))
        response = await self._core.call(
            "Admin/UndropKeyspace", request, keyspace_pb2.KeyspaceResponse, retry
        )
        self._core.cache_keyspace(response.definition)
        return self.keyspace(response.definition.name)

    async def list_keyspaces(self) -> list[keyspace_pb2.Keyspace]:
        """Returns the settings of all keyspaces, as `Keyspace` messages of the gRPC API."""
        request = keyspace_pb2.ListKeyspacesRequest()
        retry = RetryState(Idempotency.READ_ONLY, Deadline(self._options.timeout))
        response = await self._core.call(
            "Admin/ListKeyspaces", request, keyspace_pb2.ListKeyspacesResponse, retry
        )
        return list(response.keyspaces)


def default_ttl_ms(ttl: Ttl | None) -> int | None:
    """Converts a default TTL for a request, in which 0 means that keys never expire."""
    if isinstance(ttl, NoTtl):
        return 0
    milliseconds = to_milliseconds(ttl)
    if milliseconds is not None and milliseconds < 1:
        raise ValueError(f"default_ttl must be at least 0.001 seconds, not {ttl}")
    return milliseconds
