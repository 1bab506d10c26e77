"""Follows docs/how-to/deploy-kubernetes.md on a real Kubernetes. Run it with .ci/kubernetes.sh.

Planned operations run under load, and no request may fail. Outages follow without load. In the end,
every acknowledged write must still be readable.
"""

import argparse
import json
import os
import secrets
import subprocess
import time
from pathlib import Path

import machine
from commands import create, run, wait_until
from images import import_image
from load import KEYSPACES, Client, Load

CHART = os.environ.get("COTERIE_CHART", "docker/helm/coterie")
VALUES = {
    "image": {"repository": "localhost/coterie", "tag": "old", "pullPolicy": "Never"},
    "resources": {"requests": {"cpu": "100m", "memory": "256Mi"}},
    # The chart also sets expected-nodes.
    "settings": {"expected-nodes": 3, "partitions": 32},
    "extraEnv": [{"name": "COTERIE_ZONE", "value": "zone-$(COTERIE_NAME)"}],
    "priorityClassName": "databases",
    "networkPolicy": {"enabled": True},
}
# Large values that are written and later deleted, so that compaction has space to reclaim.
BULK_PATHS = [f"/v1/kv/default/bulk-{number}" for number in range(400)]
BULK_VALUE_BYTES = 100_000


def coterie(arguments, pod="coterie-1"):
    return run(f"kubectl exec {pod} -- coterie {arguments}")


def node_pods():
    pods = run("kubectl get pods --selector app.kubernetes.io/component=node --output json")
    return {pod["metadata"]["name"]: pod for pod in json.loads(pods)["items"]}


def pod_addresses():
    return {name: pod["status"].get("podIP") for name, pod in node_pods().items()}


def wait_for_log(pod, text):
    wait_until(f"{pod} logs {text!r}", lambda: text in run(f"kubectl logs {pod}"))


def wait_until_healthy():
    run("kubectl rollout status statefulset coterie")
    # The status may never be OK on a busy machine, because it warns about slow nodes.
    claim = "The cluster survives the loss of any one node"
    wait_until("the cluster is healthy", lambda: claim in coterie("status"))


def helm_upgrade(values):
    run(f"helm upgrade coterie {CHART} --reuse-values --set {values}")
    wait_until_healthy()


def kill_nodes():
    """Crashes all nodes, and keeps Kubernetes from replacing them."""
    run("kubectl scale statefulset coterie --replicas 0")
    machine.kill_containers("coterie")
    wait_until("the pods are deleted", lambda: not node_pods())


class Release:
    """The installed chart, and the steps that the test applies to it."""

    def __init__(self):
        for number in range(6):
            machine.create_volume(f"disk-{number}", "ReadWriteOnce")
        run("kubectl create priorityclass databases --value 1000")
        secret = run(f"docker/helm/secret.sh {machine.NAMESPACE} {machine.STATE}/secrets")
        run("kubectl create -f -", secret)
        run(f"helm install coterie {CHART} --values -", json.dumps(VALUES))
        wait_until_healthy()
        assert "zone-coterie-2" in coterie("cluster members")

        self.service = run("kubectl get service coterie --output jsonpath={.spec.clusterIP}")
        self.token = None
        self.connect().expect(401, "GET", "/kv/key")
        coterie("keyspace create orders --mode strong")
        coterie("user create app --role writer --role observer")
        self.token = coterie("token create app")
        wait_until_healthy()
        client = self.connect()
        for path in BULK_PATHS:
            client.expect(200, "PUT", path, secrets.token_bytes(BULK_VALUE_BYTES))

    def connect(self, address=None):
        return Client(address or self.service, machine.STATE / "secrets/ca.crt", self.token)

    def engines(self):
        clients = map(self.connect, pod_addresses().values())
        return [json.loads(client.expect(200, "GET", "/v1/admin/status"))["engine"] for client in clients]

    def upgrade_the_image(self):
        before = pod_addresses()
        helm_upgrade("image.tag=new")
        assert set(before.values()).isdisjoint(pod_addresses().values())

    def compact_the_engine(self):
        client = self.connect()
        for path in BULK_PATHS:
            client.expect(200, "DELETE", path)
        before = self.engines()
        helm_upgrade("settings.compact-engine=true")
        for old, new in zip(before, self.engines(), strict=True):
            assert new["file_bytes"] < old["file_bytes"] / 2, f"{old} became {new}"
        for pod in node_pods():
            assert "rewrote the storage engine" in run(f"kubectl logs {pod}")

    def change_the_engine(self):
        helm_upgrade("settings.engine=lsm")
        assert [engine["name"] for engine in self.engines()] == ["lsm"] * 3

    def enable_backups(self):
        machine.create_volume("shared", "ReadWriteMany")
        claim = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
        create("PersistentVolumeClaim", "backups", claim)
        helm_upgrade("backups.claimName=backups,backups.schedule.destination=/backups")
        wait_until("the first backup is readable", lambda: coterie("backup verify /backups"))

    def scale_out(self):
        before = pod_addresses()
        helm_upgrade("replicas=5")
        assert before.items() < pod_addresses().items(), "scaling must not restart a pod"
        assert "coterie-4" in coterie("cluster members")

    def scale_in(self):
        for number in (4, 3):
            coterie(f"cluster leave coterie-{number} --wait")
            helm_upgrade(f"replicas={number}")
            run(f"kubectl delete persistentvolumeclaim data-coterie-{number}")
        assert len(node_pods()) == 3

    def restart_all_pods(self):
        """Afterward, every address that a node has stored is stale."""
        kill_nodes()
        run("kubectl scale statefulset coterie --replicas 3")
        wait_until_healthy()

    def lose_a_volume(self):
        """One node starts first, without data. Each pod gets the address of another."""
        addresses = list(pod_addresses().values())
        kill_nodes()
        run("kubectl delete persistentvolumeclaim data-coterie-0")
        for number, address in enumerate(addresses[1:] + addresses[:1]):
            machine.set_next_pod_address(address)
            run(f"kubectl scale statefulset coterie --replicas {number + 1}")
            wait_for_log(f"coterie-{number}", "is listening" if number else "waiting for a seed")
            assert pod_addresses()[f"coterie-{number}"] == address
        wait_for_log("coterie-0", "the cluster already has member coterie-0")
        self.connect(addresses[1]).expect(200, "GET", "/healthz")
        self.connect(addresses[1]).expect(503, "GET", "/readyz")
        remove = "cluster remove coterie-0 --allow-fewer-replicas"
        wait_until("the lost member is removed", lambda: coterie(remove))
        wait_until_healthy()
        assert "bootstrapping a new cluster" not in run("kubectl logs coterie-0")

    def verify(self, written):
        """Checks that each pod can reach all replicas, and that no acknowledged write is lost."""
        addresses = pod_addresses()
        for index, (pod, address) in enumerate(addresses.items()):
            client = self.connect(address)
            for keyspace in KEYSPACES:
                client.expect(200, "PUT", f"/v1/kv/{keyspace}/{pod}", "written")
            assert coterie(f"get {pod} -r 3", pod) == "written"
            for path in written[index :: len(addresses)]:
                assert client.expect(200, "GET", path) == path, f"{path} has changed"


def check_node_logs():
    logs = list(machine.POD_LOGS.glob("*_coterie-?_*"))
    assert logs
    for log in logs:
        assert log.name.endswith("_0.log"), f"{log.name} is the log of a restarted container"
        for text in ("panicked", "scheduled backup failed"):
            assert text not in log.read_text(), f"{log.name} contains {text!r}"


def report(text):
    print(time.strftime("%T"), text)


def run_scenario():
    release = Release()
    report("installed the chart")
    load = Load(release.connect)
    for step in (
        release.upgrade_the_image,
        release.compact_the_engine,
        release.change_the_engine,
        release.enable_backups,
        release.scale_out,
        release.scale_in,
    ):
        step()
        report(f"{step.__name__}: {load.report()}")
    load.stop()
    assert not load.failures, f"{len(load.failures)} requests failed"
    check_node_logs()
    for step in (release.restart_all_pods, release.lose_a_volume):
        step()
        release.verify(load.written)
        report(f"{step.__name__}: all {len(load.written)} writes are readable")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("binary", "tools", "directory", "logs"):
        parser.add_argument(f"--{name}", type=Path, required=True)
    parser.add_argument("--cgroup", required=True)
    options = parser.parse_args()
    machine.start(options)
    import_image(["localhost/coterie:old", "localhost/coterie:new"], options.binary, ["coterie"])
    report("Kubernetes is ready")
    try:
        run_scenario()
    except Exception:
        for command in ("events --types Warning", "get pods", "exec coterie-1 -- coterie status"):
            subprocess.run(["kubectl", *command.split()], timeout=60)
        report(f"the logs are in {options.logs}")
        raise
    report("passed")


if __name__ == "__main__":
    main()
