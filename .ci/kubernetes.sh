#!/usr/bin/env bash
# kubernetes.sh [BINARY [STEP...]]: tests the Helm chart on a real Kubernetes. Needs root. The steps are
# listed in tests/kubernetes/scenario.py. The logs of the last run stay in target/kubernetes/logs.
binary=${1:+$(realpath "$1")}
source "$(dirname "$0")/lib.sh"

require root iproute nftables kubernetes venv
use_venv "$dir/env"
pip install -q --no-compile ./clients/python
tools=$PWD/target/kubernetes/tools
logs=$PWD/target/kubernetes/logs
rm -rf "$logs"
mkdir "$logs"

# Processes, mounts and network devices disappear with their namespaces, but cgroups do not.
cgroup=coterie-test-$$
cgroups=()
for hierarchy in $(findmnt --list --noheadings --types cgroup,cgroup2 --output TARGET); do
    cgroups+=("$hierarchy/$cgroup")
done
remove_cgroups() {
    for path in "${cgroups[@]}"; do
        [ ! -d "$path" ] || eventually find "$path" -type d -delete 2>/dev/null
    done
}
trap 'jobs -pr | xargs -r kill -KILL; remove_cgroups; clean_up' EXIT
mkdir "${cgroups[@]}"
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    # cgroup v2: the kubelet requires that its root has all controllers.
    grep -qw cpuset "/sys/fs/cgroup/$cgroup/cgroup.controllers" ||
        { echo "enable the cpuset controller in /sys/fs/cgroup/cgroup.subtree_control" >&2; exit 1; }
fi

# In the background, so that a signal runs the trap immediately.
unshare --net --mount --pid --uts --ipc --mount-proc --kill-child \
    python3 -B -u tests/kubernetes/scenario.py --binary "${binary:-$(realpath "$coterie")}" \
    --tools "$tools" --directory "$dir" --logs "$logs" --cgroup "/$cgroup" "${@:2}" &
wait $!
