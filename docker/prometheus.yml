# Scrapes the five nodes of compose.yml over their private network.
global:
  scrape_interval: 5s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: coterie
    # Remove the next three lines for an insecure cluster (COTERIE_INSECURE=true).
    scheme: https
    authorization: { credentials_file: secrets/token }
    tls_config: { ca_file: secrets/ca.pem, server_name: coterie-node }
    static_configs:
      - targets: ["n1:7400", "n2:7400", "n3:7400", "n4:7400", "n5:7400"]
    relabel_configs:
      - source_labels: [__address__]
        regex: "([^:]+):.*"
        target_label: node
