apiVersion: v1
kind: Service
metadata:
  {{- include "millpond.metadata" (list . "-peers" (dict "app.kubernetes.io/component" "peers")) | nindent 2 }}
spec:
  clusterIP: None
  # A node becomes ready only after it has found its peers.
  publishNotReadyAddresses: true
  selector:
    {{- include "millpond.selector" . | nindent 4 }}
  ports:
    - {name: https, port: 3100, targetPort: https}
    - {name: peer, port: 4100, targetPort: peer}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "millpond.metadata" (list . "") | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "millpond.selector" . | nindent 4 }}
  ports:
    - {name: https, port: {{ .Values.service.port }}, targetPort: https}
    {{- range .Values.extraPorts }}
    - {name: {{ quote .name }}, port: {{ .port }}, protocol: {{ .protocol | default "TCP" }}}
    {{- end }}
