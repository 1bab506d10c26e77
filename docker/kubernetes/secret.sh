#!/bin/sh
# Prints the Secret that coterie.yaml needs: a new certificate for the nodes, good for a year.
#   docker/kubernetes/secret.sh NAMESPACE [DIRECTORY] | kubectl create -f -
# The authority is kept in DIRECTORY (docker/secrets), and is made if it is not there. Its key never
# goes to Kubernetes. To renew the certificate, run this again, with `kubectl replace -f -`.
# Needs OpenSSL 3.
set -eu
namespace=${1:?give the namespace}
directory=${2:-$(dirname "$0")/../secrets}
umask 077
mkdir -p "$directory"
cd "$directory"
trap 'rm -f tls.crt tls.key' EXIT

certify() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes "$@"
}

[ -e ca.crt ] || certify -days 3650 -subj "/CN=coterie authority" -keyout ca.key -out ca.crt \
    -addext "keyUsage=critical,keyCertSign"
# Nodes and Coterie's clients know a node by the first name. The others are for curl and the like.
names="DNS:coterie-node,DNS:localhost,IP:127.0.0.1,DNS:coterie"
for name in "coterie.$namespace" "*.coterie-peers.$namespace"; do
    names="$names,DNS:$name,DNS:$name.svc,DNS:$name.svc.cluster.local"
done
certify -days 365 -subj "/CN=coterie node" -CA ca.crt -CAkey ca.key -keyout tls.key -out tls.crt \
    -addext "subjectAltName=$names" -addext "basicConstraints=critical,CA:FALSE"

cat <<SECRET
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: coterie-tls
  namespace: "$namespace"
data:
  ca.crt: $(openssl base64 -A -in ca.crt)
  tls.crt: $(openssl base64 -A -in tls.crt)
  tls.key: $(openssl base64 -A -in tls.key)
SECRET
