# The values of the Coterie chart. See docs/how-to/deploy-kubernetes.md.

# The number of nodes, at least 3. Decommission a node before you lower this number.
replicas: 3

image:
  # The image that you built from docker/Dockerfile and pushed to your registry.
  repository: coterie
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets with registry credentials.
  pullSecrets: []

# Each node's volume. Kubernetes does not allow changing these values after the installation.
storage:
  size: 10Gi
  # Defaults to the cluster's default storage class.
  className: ""

# The region of all nodes in this release, such as eu. Leave it empty unless the cluster spans
# several regions.
region: ""

# Allow several nodes on one machine, for a trial. Otherwise a pod stays pending until there is a
# machine without another node of this release.
sharedMachines: false

zones:
  # Keep a pod pending rather than put it in a zone that has more pods than another. Every machine
  # must then have the label topology.kubernetes.io/zone.
  required: false

# Set this if the primary addresses of pods are IPv6 addresses.
ipv6: false

tls:
  # The Secret with the node certificate, in the keys ca.crt, tls.crt and tls.key. Defaults to
  # <name>-tls. Create it with docker/helm/secret.sh, or set certManager.issuerRef.
  secretName: ""
  certManager:
    # The cert-manager issuer that creates and renews the Secret, such as
    # {name: coterie-ca, kind: Issuer}. It must be a private CA that only this cluster uses.
    issuerRef: {}
    # More host names that clients use, such as the name of a load balancer.
    extraDnsNames: []

resources:
  requests: { cpu: 500m, memory: 1Gi }
  limits: { memory: 2Gi }

# Node settings by their flag names, such as {engine: lsm, memory: 1GiB}. See
# docs/reference/settings.md. They replace the chart's own, such as {drain-delay: 15s}.
settings: {}

# More environment variables for the nodes, such as [{name: AWS_REGION, value: eu-west-1}].
extraEnv: []

# More volumes for the nodes, such as [{name: keys, secret: {secretName: keys}}], and where they are
# mounted, such as [{name: keys, mountPath: /keys, readOnly: true}].
extraVolumes: []
extraVolumeMounts: []

# How long a pod that is asked to stop waits until the other nodes can serve every keyspace without
# it. It then stops anyway.
maxStopWaitSeconds: 300

backups:
  # A ReadWriteMany PersistentVolumeClaim. It is mounted at /backups in every pod.
  claimName: ""
  # A Secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID.
  credentialsSecret: ""
  # A Secret whose key `key` holds the 64 hexadecimal digits that encrypt backups.
  encryptionKeySecret: ""
  schedule:
    # Schedule backups to this destination, such as /backups or s3://bucket/prefix. Clearing the
    # value does not remove the schedule; use `coterie backup schedule --drop`.
    destination: ""
    every: 1d
    keep: 7
    # Also retain the backups that `coterie restore --at` needs for any time in this period, such as
    # 7d. "0s" removes the period, and an empty value leaves it unchanged.
    keepFor: ""

prometheus:
  # Create a PodMonitor for the Prometheus Operator.
  enabled: false
  # A Secret whose key `token` holds the token of a user with the observer role.
  tokenSecret: ""
  interval: 15s
  # Also create a PrometheusRule with the alert rules. They cover every release that a Prometheus
  # scrapes, so keep them in only one.
  alerts: true
  # Labels by which your Prometheus selects PodMonitors and PrometheusRules.
  labels: {}

service:
  type: ClusterIP
  annotations: {}

networkPolicy:
  # Accept connections only from the pods of this release and from the sources below. Both lists have
  # the format of `from` in a NetworkPolicy. Outgoing connections are not restricted.
  enabled: false
  # Who may use the client port, including Prometheus. The default is every pod in the namespace.
  clients:
    - podSelector: {}
  # The cluster's nodes outside this release, such as those in other regions.
  peers: []

# An existing service account, for example one with a cloud role that can write backups.
serviceAccountName: ""
clusterDomain: cluster.local
podLabels: {}
podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
