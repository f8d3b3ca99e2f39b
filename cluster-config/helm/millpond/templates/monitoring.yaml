{{- $name := include "millpond.name" . }}
{{- with .Values.monitoring.serviceMonitor }}
{{- if .enabled }}
{{- if not (or .tokenSecret $.Values.config.node.open_metrics) }}
{{- fail "Prometheus needs access to /metrics: set monitoring.serviceMonitor.tokenSecret or config.node.open_metrics" }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "millpond.metadata" (list $ "" .labels) | nindent 2 }}
spec:
  # Only one of the two services, or each pod would be scraped twice.
  selector:
    matchLabels:
      {{- include "millpond.releaseLabels" $ | nindent 6 }}
      app.kubernetes.io/component: peers
  endpoints:
    - port: https
      scheme: https
      interval: {{ quote .interval }}
      tlsConfig:
        serverName: {{ $name }}.{{ $.Release.Namespace }}.svc
        ca:
          secret: {name: {{ include "millpond.nodeSecret" $ | quote }}, key: ca.crt}
      {{- with .tokenSecret }}
      authorization:
        credentials: {name: {{ quote . }}, key: token}
      {{- end }}
      relabelings:
        # The alert rules look for "millpond" in the job's name, and the dashboards tell clusters apart by it.
        - action: replace
          targetLabel: job
          replacement: {{ $.Release.Namespace }}/{{ $name }}{{ if not (contains "millpond" $name) }}-millpond{{ end }}
        # A pod's address changes with every restart.
        - action: replace
          targetLabel: instance
          sourceLabels: [__meta_kubernetes_pod_name]
{{- end }}
{{- end }}
{{- with .Values.monitoring.prometheusRule }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "millpond.metadata" (list $ "" .labels) | nindent 2 }}
spec:
  {{- $.Files.Get "monitoring/alerts.yml" | required "monitoring/alerts.yml is missing: copy the chart with `cp -rL`" | nindent 2 }}
{{- end }}
{{- end }}
{{- with .Values.monitoring.dashboards }}
{{- if .enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "millpond.metadata" (list $ "-dashboards" .labels) | nindent 2 }}
data:
  {{- range $path, $content := $.Files.Glob "monitoring/dashboards/*.json" }}
  millpond-{{ base $path }}: {{ toString $content | toJson }}
  {{- else }}
  {{- fail "monitoring/dashboards is missing: copy the chart with `cp -rL`" }}
  {{- end }}
{{- end }}
{{- end }}
