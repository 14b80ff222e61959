# Prometheus configuration for scraping a secured cluster. It needs two files:
#   waypost-ca.pem  The CA certificate printed by "waypost ca".
#   waypost.token   The token (wpt_...) from the connection string printed by
#                   "waypost allow prometheus --resolve '*/*'".
rule_files: [alerts.yml]
alerting:
  alertmanagers:
    - static_configs: [{targets: ["127.0.0.1:9093"]}]
scrape_configs:
  - job_name: waypost
    scrape_interval: 15s
    scheme: https
    authorization: {credentials_file: waypost.token}
    # In Kubernetes, add "server_name: waypost.waypost.svc" to tls_config.
    tls_config: {ca_file: waypost-ca.pem}
    static_configs:
      - targets: ["10.0.0.1:8501", "10.0.0.2:8501", "10.0.0.3:8501"]
  # The instances that have "--tag metrics". "--meta metrics_port=PORT" selects another port.
  - job_name: services
    http_sd_configs:
      - url: https://10.0.0.1:8501/prometheus/sd?tag=metrics
        refresh_interval: 15s
        authorization: {credentials_file: waypost.token}
        tls_config: {ca_file: waypost-ca.pem}
      - url: https://10.0.0.2:8501/prometheus/sd?tag=metrics
        refresh_interval: 15s
        authorization: {credentials_file: waypost.token}
        tls_config: {ca_file: waypost-ca.pem}
    relabel_configs:
      - {source_labels: [__meta_waypost_service], target_label: service}
      - source_labels: [__address__, __meta_waypost_meta_metrics_port]
        regex: (.+):\d+;(\d+)
        replacement: $1:$2
        target_label: __address__
