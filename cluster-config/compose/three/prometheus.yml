global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - /etc/prometheus/alerts.yml

scrape_configs:
  - job_name: millpond
    scheme: https
    tls_config:
      ca_file: /run/millpond/authority.pem
    authorization:
      credentials_file: /run/millpond/token
    static_configs:
      - targets: ["node-1:3100", "node-2:3100", "node-3:3100"]
