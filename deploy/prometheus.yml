# Scrapes a secured cluster.  "waypost ca" prints the certificate, and the token (wpt_...) is in
# the line that "waypost allow prometheus --resolve '*'" prints.
rule_files: [alerts.yml]
scrape_configs:
  - job_name: waypost
    scheme: https
    authorization: {credentials_file: waypost.token}
    # In Kubernetes, add server_name: waypost.waypost.svc
    tls_config: {ca_file: waypost-ca.pem}
    static_configs:
      - targets: ["10.0.0.1:8501", "10.0.0.2:8501", "10.0.0.3:8501"]
