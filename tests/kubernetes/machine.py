"""Starts a Kubernetes cluster of one machine inside the namespaces of this process.

The network has no route to the host, so the components need no real credentials. This process is
PID 1, so the kernel stops all components and pods when it exits.
"""

import contextlib
import ipaddress
import json
import os
import shlex
import shutil
import socket
import subprocess
import threading
import time
from pathlib import Path

from commands import create, run, wait_until
from images import import_image

ADDRESS = "10.200.0.1"
API_SERVER = f"https://{ADDRESS}:6443"
POD_NETWORK = "10.201.0.0/24"
SERVICE_NETWORK = "10.202.0.0/24"
NAMESPACE = "shop"
# The private mount of the test's temporary directory.
STATE = Path("/var/lib")
KUBECONFIG = STATE / "kubeconfig"
# The logs of all containers so far, named NAMESPACE_POD_UID_RESTARTS.log.
POD_LOGS = Path("/var/log/all-pods")

# The kubelet requires these values, but they apply to the whole host. It reads them from ordinary
# files that are mounted over the real ones.
KERNEL_SETTINGS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}


def start(options):
    """Returns once pods can be created in NAMESPACE, which is the default for kubectl and Helm."""
    isolate(options)
    start_control_plane()
    start_containerd(options.tools / "debian/usr/lib/cni")
    start_kubelet(options.cgroup)
    start_service_network()
    threading.Thread(target=keep_pod_logs, daemon=True).start()
    run(f"kubectl create namespace {NAMESPACE}")
    run(f"kubectl label namespace {NAMESPACE} pod-security.kubernetes.io/enforce=restricted")
    wait_until(
        "the machine is ready", lambda: run("kubectl wait node/machine --for condition=Ready")
    )
    wait_until("the controllers run", lambda: run("kubectl get serviceaccount default"))


def isolate(options):
    """Hides the host's state, including Docker's sockets, and configures the private network."""
    if os.getpid() != 1:
        raise SystemExit("run this test with .ci/kubernetes.sh, which creates its namespaces")
    run(f"mount --bind '{options.logs}' /var/log")
    run(f"mount --bind '{options.directory}' {STATE}")
    run("mount -t tmpfs tmpfs /run")
    for name, value in KERNEL_SETTINGS.items():
        run(f"mount --bind {write(f'sysctl/{name}', value)} /proc/sys/{name}")

    # Drop proxies, and any variable that could select another Kubernetes cluster.
    tools = [str(options.tools / path) for path in ("bin", "debian/usr/bin", "debian/usr/sbin")]
    path = os.pathsep.join([*tools, os.environ["PATH"]])
    os.environ.clear()
    os.environ.update(PATH=path, HOME=str(STATE), TMPDIR=str(STATE), KUBECONFIG=str(KUBECONFIG))
    os.umask(0o022)

    socket.sethostname("machine")
    run("ip link set lo up")
    run("ip link add machine up type bridge")
    run(f"ip address add {ADDRESS}/24 dev machine")
    run(f"ip route add {SERVICE_NETWORK} dev machine")


def write(name, content):
    """Writes text or JSON to a file in STATE, and returns its path."""
    path = STATE / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content if isinstance(content, str) else json.dumps(content))
    return path


def spawn(command):
    """Starts a component, with a log file of the same name."""
    arguments = shlex.split(command)
    with open(f"/var/log/{arguments[0]}.log", "w") as log:
        subprocess.Popen(arguments, stdout=log, stderr=log)


def start_control_plane():
    key = write("service-accounts.key", run("openssl genrsa 2048"))
    tokens = write("tokens.csv", "test,admin,admin,system:masters")
    spawn("etcd --data-dir /run/etcd")
    spawn(f"""
        kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address {ADDRESS}
        --cert-dir {STATE}/apiserver --token-auth-file {tokens}
        --service-cluster-ip-range {SERVICE_NETWORK} --kubelet-preferred-address-types InternalIP
        --service-account-issuer https://kubernetes.default.svc
        --service-account-key-file {key} --service-account-signing-key-file {key}
    """)
    run(f"kubectl config set-cluster test --server {API_SERVER} --insecure-skip-tls-verify")
    run("kubectl config set-credentials admin --token test")
    run(f"kubectl config set-context test --cluster test --user admin --namespace {NAMESPACE}")
    run("kubectl config use-context test")
    wait_until("the API server is ready", lambda: run("kubectl get --raw /readyz"))
    flags = f"--kubeconfig {KUBECONFIG} --leader-elect=false --secure-port 0"
    spawn(f"kube-scheduler {flags}")
    spawn(f"kube-controller-manager {flags} --flex-volume-plugin-dir {STATE}/plugins")


def start_containerd(cni_plugins):
    ipam = {"type": "host-local", "subnet": POD_NETWORK, "routes": [{"dst": "0.0.0.0/0"}]}
    network = {"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp", "ipam": ipam}]}
    write("networks/pods.conflist", network)
    config = f"""
        version = 2
        disabled_plugins = ["io.containerd.internal.v1.opt"]
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "localhost/pause:1"
        # An AppArmor profile would stay loaded on the host.
        disable_apparmor = true
        restrict_oom_score_adj = true
        cni = {{ bin_dir = "{cni_plugins}", conf_dir = "{STATE}/networks" }}
    """
    spawn(f"containerd --config {write('containerd.toml', config)}")
    wait_until("containerd is ready", lambda: run("ctr version"))
    import_image(["localhost/pause:1"], shutil.which("sleep"), ["sleep", "infinity"])


def start_kubelet(cgroup):
    config = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "clusterDNS": [ADDRESS],
        "clusterDomain": "cluster.local",
        "resolvConf": "",
        # Leave the host unchanged.
        "cgroupRoot": cgroup,
        "protectKernelDefaults": True,
        "oomScoreAdj": 0,
        "volumePluginDir": f"{STATE}/plugins",
        "makeIPTablesUtilChains": False,
        # Tolerate a host with swap or a nearly full disk.
        "failSwapOn": False,
        "evictionHard": {"memory.available": "1Mi"},
        "imageGCHighThresholdPercent": 100,
    }
    path = write("kubelet.json", config)
    spawn(f"kubelet --config {path} --kubeconfig {KUBECONFIG} --node-ip {ADDRESS}")


def start_service_network():
    # The size of the connection tracking table applies to the whole host. Zero leaves it unchanged.
    spawn(f"""
        kube-proxy --kubeconfig {KUBECONFIG} --proxy-mode nftables --cluster-cidr {POD_NETWORK}
        --conntrack-max-per-core 0 --oom-score-adj 0
    """)
    # As in most clusters, a pod's name can resolve to its previous address for 30 seconds.
    config = f"""
        . {{
            bind {ADDRESS}
            kubernetes cluster.local {{
                kubeconfig {KUBECONFIG} test
                ttl 30
            }}
            cache 30
        }}
    """
    spawn(f"coredns -conf {write('Corefile', config)}")


def keep_pod_logs():
    """Links each log into POD_LOGS, because the kubelet deletes it with its pod."""
    POD_LOGS.mkdir()
    while True:
        with contextlib.suppress(FileNotFoundError):
            for log in Path("/var/log/pods").glob("*/*/*.log"):
                with contextlib.suppress(FileExistsError):
                    os.link(log, POD_LOGS / f"{log.parents[1].name}_{log.name}")
        time.sleep(1)


def kill_containers(name):
    """Sends SIGKILL to the running containers with this name, in all pods."""
    ctr = "ctr --namespace k8s.io"
    label = f'labels."io.kubernetes.container.name"=={name}'
    named = set(run(f"{ctr} containers list --quiet '{label}'").split())
    running = named.intersection(run(f"{ctr} tasks list --quiet").split())
    assert running
    for container in running:
        run(f"{ctr} tasks kill --signal SIGKILL {container}")


@contextlib.contextmanager
def cut_off(address):
    """Drops all packets between one pod and the others. The machine can still reach all pods."""
    rules = f"""
        table ip cut {{
            chain between_pods {{
                type filter hook forward priority 0;
                ip saddr {address} ip daddr {POD_NETWORK} drop
                ip saddr {POD_NETWORK} ip daddr {address} drop
            }}
        }}
    """
    run(f"nft --file {write('cut.nft', rules)}")
    try:
        yield
    finally:
        run("nft delete table ip cut")


def create_volume(name, access_mode):
    """Creates an empty PersistentVolume that is owned by root, like a new disk."""
    path = STATE / "volumes" / name
    path.mkdir(parents=True)
    any_machine = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    spec = {
        "accessModes": [access_mode],
        "capacity": {"storage": "10Gi"},
        "local": {"path": str(path)},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [any_machine]}},
    }
    create("PersistentVolume", name, spec)


def set_next_pod_address(address):
    """Selects the address of the next pod. The CNI plugin allocates addresses in sequence."""
    write("cni/networks/pods/last_reserved_ip.0", str(ipaddress.ip_address(address) - 1))
