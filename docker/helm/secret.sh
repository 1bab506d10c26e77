#!/bin/sh
# Prints the Secret that the Helm chart needs: a new node certificate, valid for one year.
#   [NAME=coterie] docker/helm/secret.sh NAMESPACE [DIRECTORY] | kubectl create -f -
# The CA is stored in DIRECTORY (default: docker/secrets) and is created on first use. Its key is never
# sent to Kubernetes. To renew the certificate, run this again and pipe it to `kubectl replace -f -`.
# Set NAME to the name of the StatefulSet if it is not `coterie`. Requires OpenSSL 3.
set -eu
namespace=${1:?usage: secret.sh NAMESPACE [DIRECTORY]}
directory=${2:-$(dirname "$0")/../secrets}
service=${NAME:-coterie}
umask 077
mkdir -p "$directory"
cd "$directory"
trap 'rm -f tls.crt tls.key' EXIT

certify() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes "$@"
}

[ -e ca.crt ] || certify -days 3650 -subj "/CN=coterie CA" -keyout ca.key -out ca.crt \
    -addext "keyUsage=critical,keyCertSign"
# Nodes and Coterie clients verify the first name. The others are for generic clients such as curl.
names="DNS:coterie-node,DNS:localhost,IP:127.0.0.1,DNS:$service"
for name in "$service.$namespace" "*.$service-peers.$namespace"; do
    names="$names,DNS:$name,DNS:$name.svc,DNS:$name.svc.cluster.local"
done
certify -days 365 -subj "/CN=coterie node" -CA ca.crt -CAkey ca.key -keyout tls.key -out tls.crt \
    -addext "subjectAltName=$names" -addext "basicConstraints=critical,CA:FALSE"

cat <<SECRET
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: "$service-tls"
  namespace: "$namespace"
data:
  ca.crt: $(openssl base64 -A -in ca.crt)
  tls.crt: $(openssl base64 -A -in tls.crt)
  tls.key: $(openssl base64 -A -in tls.key)
SECRET
