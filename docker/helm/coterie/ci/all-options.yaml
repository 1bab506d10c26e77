# Enables every optional part of the chart. .ci/deployment.sh validates the result.
replicas: 5
image: { repository: registry.example/coterie, tag: test, pullSecrets: [registry] }
storage: { size: 100Gi, className: fast }
region: eu
zones: { required: true }
ipv6: true
tls:
  certManager:
    issuerRef: { name: coterie-ca, kind: Issuer }
    extraDnsNames: [coterie.example]
settings: { engine: lsm, memory: 1GiB, max-value-size: 4194304, trace-ratio: 0.5, sloppy: true }
backups:
  claimName: backups
  credentialsSecret: bucket
  encryptionKeySecret: backup-key
  schedule: { destination: /backups, keepFor: 7d }
prometheus: { enabled: true, tokenSecret: prometheus-token, labels: { release: monitoring } }
service: { type: LoadBalancer, annotations: { example/internal: "true" } }
serviceAccountName: coterie
podLabels: { example/tier: data }
podAnnotations: { example/team: storage }
nodeSelector: { example/disk: ssd }
tolerations: [{ key: storage, operator: Exists }]
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms: [{ matchExpressions: [{ key: example/spot, operator: DoesNotExist }] }]
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - { topologyKey: example/rack, labelSelector: { matchLabels: { example/tier: batch } } }
priorityClassName: databases
extraEnv:
  - { name: AWS_REGION, value: eu-west-1 }
  - { name: COTERIE_ZONE, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }
extraVolumes: [{ name: keys, secret: { secretName: keys } }]
extraVolumeMounts: [{ name: keys, mountPath: /keys, readOnly: true }]
networkPolicy:
  enabled: true
  clients: [{ namespaceSelector: { matchLabels: { example/team: shop } } }]
  peers: [{ ipBlock: { cidr: 10.2.0.0/16 } }]
