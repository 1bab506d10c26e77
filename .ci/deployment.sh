#!/usr/bin/env bash
# Validates the deployment files with each platform's own tool. cloud-init is only unpacked, because
# installing it would reconfigure the host at its next boot.
source "$(dirname "$0")/lib.sh"

root=$PWD
cd "$dir"
python3 -m venv env
env/bin/pip install -q kubernetes-validate==1.37.0 configobj jinja2 jsonpatch requests
"$root/docker/kubernetes/secret.sh" default . >secret.yaml
env/bin/kubernetes-validate --strict "$root/docker/kubernetes/coterie.yaml" secret.yaml

apt-get update -qq
apt-get download -qq cloud-init
dpkg -x cloud-init_*.deb .
PYTHONPATH=usr/lib/python3/dist-packages env/bin/python usr/bin/cloud-init \
    schema --config-file "$root/docker/machines/cloud-init.yaml"

# The unit's executable must exist. systemd only warns about unknown settings, so check its output.
sed 's|/usr/local/bin/coterie|/bin/true|' "$root/docker/machines/coterie.service" >coterie.service
warnings=$(systemd-analyze verify ./coterie.service 2>&1) && ! grep coterie.service <<<"$warnings" ||
    { echo "$warnings"; exit 1; }
