{{/* At most 40 characters, which leaves room for suffixes within the 52 of a CronJob's name. */}}
{{- define "millpond.name" -}}
{{- $derived := ternary .Release.Name (printf "%s-millpond" .Release.Name) (contains "millpond" .Release.Name) -}}
{{- $name := .Values.fullnameOverride | default $derived -}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,38}[a-z0-9])?$" $name) -}}
{{- fail (printf "%q must start with a letter and have at most 40 letters, digits and hyphens: set fullnameOverride" $name) -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{/* The DNS name of the headless service. */}}
{{- define "millpond.domain" -}}
{{ include "millpond.name" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The names that clients use, with commas between them. */}}
{{- define "millpond.hosts" -}}
{{- $name := include "millpond.name" . -}}
{{- $scoped := printf "%s.%s" $name .Release.Namespace -}}
{{- $service := list $name $scoped (printf "%s.svc" $scoped) (printf "%s.svc.%s" $scoped .Values.clusterDomain) -}}
{{- concat $service (.Values.hosts | default list) | uniq | join "," -}}
{{- end }}

{{- define "millpond.nodeSecret" -}}
{{- ternary .Values.tls.existing.nodeSecret (printf "%s-node-tls" (include "millpond.name" .)) (eq .Values.tls.source "existing") -}}
{{- end }}

{{- define "millpond.adminSecret" -}}
{{- ternary .Values.tls.existing.adminSecret (printf "%s-admin-tls" (include "millpond.name" .)) (eq .Values.tls.source "existing") -}}
{{- end }}

{{- define "millpond.releaseLabels" -}}
app.kubernetes.io/name: millpond
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Selectors cannot be changed, so this has no version. The component keeps the pods of jobs out of the services. */}}
{{- define "millpond.selector" -}}
{{ include "millpond.releaseLabels" . }}
app.kubernetes.io/component: node
{{- end }}

{{- define "millpond.labels" -}}
{{ include "millpond.releaseLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* Takes the context, a suffix for the name, and optionally more labels. */}}
{{- define "millpond.metadata" -}}
{{- $root := index . 0 -}}
name: {{ print (include "millpond.name" $root) (index . 1) | quote }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- $more := first (slice . 2) | default dict }}
  {{- merge (include "millpond.labels" $root | fromYaml) $more | toYaml | nindent 2 }}
{{- end }}
