apiVersion: 1
providers:
  - name: Millpond
    folder: Millpond
    type: file
    options:
      path: /etc/grafana/dashboards
