# Grafana reads the token and the CA certificate when it starts.
apiVersion: 1
datasources:
  - name: Millpond
    uid: millpond
    type: loki
    access: proxy
    url: https://millpond:3100
    basicAuth: true
    basicAuthUser: grafana
    jsonData:
      tlsAuthWithCACert: true
      # Any node may answer, and this is the name that all their certificates share.
      serverName: localhost
    secureJsonData:
      basicAuthPassword: $__file{/run/millpond/token}
      tlsCACert: $__file{/run/millpond/authority.pem}
  - name: Prometheus
    uid: prometheus
    type: prometheus
    access: proxy
    url: http://prometheus:9090
    isDefault: true
