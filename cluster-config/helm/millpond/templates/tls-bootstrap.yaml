{{- define "millpond.bootstrapJob" -}}
template:
  metadata:
    {{- include "millpond.jobPodMetadata" (list . "certs") | nindent 4 }}
  spec:
    {{- include "millpond.pod" . | nindent 4 }}
    restartPolicy: Never
    serviceAccountName: {{ include "millpond.name" . }}-certs
    containers:
      - {{ include "millpond.container" . | indent 8 | trim }}
        args:
          - certs
          - bootstrap
          - --secrets={{ include "millpond.name" . }}
          - --name={{ .Values.config.cluster.name }}
          - --days={{ .Values.tls.days }}
          - {{ printf "--hosts=*.%s,%s" (include "millpond.domain" .) (include "millpond.hosts" .) | quote }}
        resources:
          {{- toYaml .Values.jobs.resources | nindent 10 }}
{{- end }}

{{- if eq .Values.tls.source "bootstrap" }}
{{- $name := include "millpond.name" . }}
{{- $job := include "millpond.bootstrapJob" . }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "millpond.metadata" (list . "-certs") | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "millpond.metadata" (list . "-certs") | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ $name }}-ca, {{ $name }}-node-tls, {{ $name }}-admin-tls]
    verbs: [get, create, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "millpond.metadata" (list . "-certs") | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}-certs
subjects:
  - kind: ServiceAccount
    name: {{ $name }}-certs
    namespace: {{ .Release.Namespace | quote }}
---
# Not a hook: the pods simply wait for their Secrets, whichever tool applies the chart. A Job cannot be changed, so its name
# follows its specification.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "millpond.metadata" (list . (printf "-certs-%s" (sha256sum $job | trunc 8))) | nindent 2 }}
spec:
  {{- $job | nindent 2 }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "millpond.metadata" (list . "-certs") | nindent 2 }}
spec:
  schedule: {{ quote .Values.tls.bootstrap.schedule }}
  # A run that is stuck must not hold up all later ones.
  concurrencyPolicy: Replace
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      {{- $job | nindent 6 }}
{{- end }}
