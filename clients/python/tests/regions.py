"""A `coterie dev` cluster in three regions, any of which can be cut off from the others."""

import contextlib
import itertools
import json
import subprocess
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from cluster import BASE_PORT, BINARY, ENVIRONMENT, TIMEOUT

REGIONS = ("eu", "us", "ap")


def _down_members(address: str) -> set[str]:
    """Returns the client addresses of the members that the node at `address` reports as down."""
    with contextlib.closing(HTTPConnection(address, timeout=TIMEOUT)) as connection:
        connection.request("GET", "/v1/admin/status")
        members = json.load(connection.getresponse())["members"]
    return {member["client_address"] for member in members if member["state"] == "down"}


class RegionalCluster:
    def __init__(self, nodes: list[dict[str, Any]], firewall_rules: Path) -> None:
        self._nodes = nodes
        self._firewall_rules = firewall_rules

    def addresses(self, region: str) -> list[str]:
        return [node["client_address"] for node in self._nodes if node["region"] == region]

    def cut_off(self, region: str) -> None:
        """Blocks all peer traffic to and from a region. Clients can still reach its nodes."""
        for source, target in itertools.permutations(self._nodes, 2):
            if (source["region"] == region) != (target["region"] == region):
                port = target["peer_address"].rpartition(":")[2]
                (self._firewall_rules / f"{source['pid']}-{port}").touch()

    def has_detected_cut(self, region: str) -> bool:
        """Returns whether every node reports exactly the nodes across the cut as down."""
        inside = set(self.addresses(region))
        outside = {node["client_address"] for node in self._nodes} - inside
        return all(_down_members(address) == outside for address in inside) and all(
            _down_members(address) == inside for address in outside
        )

    def heal(self) -> None:
        for rule in self._firewall_rules.iterdir():
            rule.unlink()


@contextlib.contextmanager
def run_regional_cluster(directory: Path) -> Iterator[RegionalCluster]:
    library, rules = directory / "firewall.so", directory / "rules"
    source = Path(__file__).with_name("firewall.c")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
    rules.mkdir()
    environment = {**ENVIRONMENT, "LD_PRELOAD": str(library), "FIREWALL_RULES": str(rules)}
    command = [BINARY, "--output=json", "dev", f"--regions={','.join(REGIONS)}"]
    # The ports follow those of the cluster that the other tests share.
    command += [f"--data-dir={directory}", f"--base-port={BASE_PORT + 100}", "--"]
    command += ["--partitions=8", "--memory=256MiB", "--anti-entropy-interval=2s"]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as dev:
        try:
            assert dev.stdout
            # Once all nodes are ready, `dev` prints one indented JSON object.
            lines = itertools.takewhile(lambda line: line != "}\n", dev.stdout)
            description = "".join(lines)
            assert description, "the cluster did not start"
            yield RegionalCluster(json.loads(description + "}")["nodes"], rules)
        finally:
            dev.terminate()
            dev.wait(TIMEOUT)
