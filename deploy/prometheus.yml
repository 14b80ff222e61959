# Prometheus configuration for scraping a secured cluster. It needs two files:
#   waypost-ca.pem  The CA certificate printed by "waypost ca".
#   waypost.token   The token (wpt_...) from the connection string printed by
#                   "waypost allow prometheus --resolve '*/*'".
rule_files: [alerts.yml]
scrape_configs:
  - job_name: waypost
    scrape_interval: 15s
    scheme: https
    authorization: {credentials_file: waypost.token}
    # In Kubernetes, add "server_name: waypost.waypost.svc" to tls_config.
    tls_config: {ca_file: waypost-ca.pem}
    static_configs:
      - targets: ["10.0.0.1:8501", "10.0.0.2:8501", "10.0.0.3:8501"]
