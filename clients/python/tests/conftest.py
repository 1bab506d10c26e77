"""The fixtures. All tests share one cluster, and use their own keys."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from cluster import TIMEOUT, Cluster, Proxy
from coterie import Client, Keyspace


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("cluster"))
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.kill()


@pytest.fixture
def disposable_nodes(cluster: Cluster) -> Iterator[None]:
    """Restarts the nodes that a test has killed."""
    yield
    cluster.start()


@pytest.fixture(scope="session")
def client(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.addresses, timeout=TIMEOUT) as client:
        yield client


@pytest.fixture(scope="session")
def strong(client: Client) -> Keyspace:
    return client.create_keyspace("strong", mode="strong", shards=4, exist_ok=True)


@pytest.fixture(scope="session")
def quorum(client: Client) -> Keyspace:
    return client.keyspace(idempotent=True)


@pytest.fixture(params=["quorum", "strong"])
def keyspace(request: pytest.FixtureRequest) -> Keyspace:
    """Runs a test once for each mode."""
    keyspace: Keyspace = request.getfixturevalue(request.param)
    return keyspace


@pytest.fixture
def proxy(cluster: Cluster) -> Iterator[Proxy]:
    with closing(Proxy(cluster.addresses[0])) as proxy:
        yield proxy


@pytest.fixture
def proxied(proxy: Proxy, strong: Keyspace) -> Iterator[Client]:
    """A client whose calls all go through `proxy`."""
    with Client(proxy.address, timeout=TIMEOUT, discovery=False) as client:
        yield client
