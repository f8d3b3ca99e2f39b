apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "millpond.metadata" (list . "") | nindent 2 }}
data:
  {{- include "millpond.files" . | nindent 2 }}
