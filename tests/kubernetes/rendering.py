"""Checks the manifests of the packaged chart, without Kubernetes. Run by .ci/deployment.sh."""

import json
import re
import sys
from pathlib import Path

import yaml
from commands import run

ROOT = Path(__file__).resolve().parents[2]
ALL_OPTIONS = yaml.safe_load((ROOT / "docker/helm/coterie/ci/all-options.yaml").read_text())


def render(values):
    """Returns the spec of each kind of object."""
    output = run(f"helm template coterie {sys.argv[1]} --values -", json.dumps(values))
    return {manifest["kind"]: manifest["spec"] for manifest in yaml.safe_load_all(output)}


def node_container(specs):
    return specs["StatefulSet"]["template"]["spec"]["containers"][0]


def flags(specs):
    pairs = [flag.removeprefix("--").split("=", 1) for flag in node_container(specs)["args"][1:]]
    assert len(dict(pairs)) == len(pairs), f"a flag is repeated: {pairs}"
    return dict(pairs)


def check_settings(specs):
    assert flags(specs)["max-value-size"] == "4194304"
    reference = (ROOT / "docs/reference/settings.md").read_text()
    names = set(re.findall(r"^\| `--([a-z-]+)", reference, re.MULTILINE))
    assert flags(specs).keys() <= names, f"unknown settings: {flags(specs).keys() - names}"
    # False is the value that a merge most easily loses.
    settings = dict.fromkeys(names - {"listen", "peer-listen"}, False)
    overridden = flags(render(ALL_OPTIONS | {"settings": settings}))
    assert all(overridden[name] == "false" for name in settings), overridden


def check_pod_options(specs):
    for field in ("affinity", "priorityClassName"):
        assert specs["StatefulSet"]["template"]["spec"][field] == ALL_OPTIONS[field]
    variables = node_container(specs)["env"]
    for extra in ALL_OPTIONS["extraEnv"]:
        assert [variable for variable in variables if variable["name"] == extra["name"]] == [extra]


def check_network_policy(specs):
    def allowed_ports(source):
        rules = [rule for rule in specs["NetworkPolicy"]["ingress"] if source in rule["from"]]
        return {(port["port"], port["protocol"]) for rule in rules for port in rule["ports"]}

    def pods_of(kind):
        return {"podSelector": {"matchLabels": specs[kind]["template"]["metadata"]["labels"]}}

    ports = node_container(specs)["ports"]
    all_ports = {(port["containerPort"], port.get("protocol", "TCP")) for port in ports}
    for source in [pods_of("StatefulSet"), *ALL_OPTIONS["networkPolicy"]["peers"]]:
        assert allowed_ports(source) == all_ports, source
    for source in [pods_of("Job"), *ALL_OPTIONS["networkPolicy"]["clients"]]:
        assert allowed_ports(source) == {(7400, "TCP")}, source


def main():
    specs = render(ALL_OPTIONS)
    check_settings(specs)
    check_pod_options(specs)
    check_network_policy(specs)
    assert specs["PrometheusRule"] == yaml.safe_load((ROOT / "docker/alerts.yml").read_text())
    assert render({}).keys() == {"StatefulSet", "Service", "PodDisruptionBudget"}


if __name__ == "__main__":
    main()
