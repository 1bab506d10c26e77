# Enables every optional part of the chart. .ci/deployment.sh validates the result.
replicas: 5
image: { repository: registry.example/coterie, tag: test, pullSecrets: [registry] }
storage: { size: 100Gi, className: fast }
region: eu
zones: { required: true }
tls:
  certManager:
    issuerRef: { name: coterie-ca, kind: Issuer }
    extraDnsNames: [coterie.example]
settings: { engine: lsm, memory: 1GiB, max-value-size: 4194304, trace-ratio: 0.5, sloppy: true }
backups:
  claimName: backups
  credentialsSecret: bucket
  encryptionKeySecret: backup-key
  schedule: { destination: /backups }
prometheus: { enabled: true, tokenSecret: prometheus-token, labels: { release: monitoring } }
service: { type: LoadBalancer, annotations: { example/internal: "true" } }
serviceAccountName: coterie
podAnnotations: { example/team: storage }
nodeSelector: { example/disk: ssd }
tolerations: [{ key: storage, operator: Exists }]
