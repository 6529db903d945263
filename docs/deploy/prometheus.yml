# Configuration for compose.yaml. For other deployments, adjust the paths and targets.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: bitnexus
    scheme: https
    authorization: {credentials_file: bitnexus.token}
    tls_config: {ca_file: ca.crt}
    static_configs:
      - targets: ["node1:8001", "node2:8001", "node3:8001"]
