{{/* Helm's toToml writes the integers of a values file as floats. A scalar in JSON is also valid TOML. */}}
{{- define "millpond.tomlValue" -}}
{{- $items := list -}}
{{- if kindIs "map" . -}}
  {{- range $key, $value := . -}}
    {{- if not (kindIs "invalid" $value) -}}
      {{- $items = append $items (printf "%s = %s" (toJson $key) (include "millpond.tomlValue" $value)) -}}
    {{- end -}}
  {{- end -}}
  {{- printf "{ %s }" (join ", " $items) -}}
{{- else if kindIs "slice" . -}}
  {{- range . }}{{ $items = append $items (include "millpond.tomlValue" .) }}{{ end -}}
  {{- printf "[%s]" (join ", " $items) -}}
{{- else -}}
  {{- toJson . -}}
{{- end -}}
{{- end }}

{{- define "millpond.toml" -}}
{{- range $key, $value := . }}
{{- if not (kindIs "invalid" $value) }}
{{ $key }} = {{ include "millpond.tomlValue" $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* The data of the ConfigMap. It must not depend on `replicas`, or scaling would restart every pod. */}}
{{- define "millpond.files" -}}
{{- $pods := dict "name" (include "millpond.name" .) "domain" (include "millpond.domain" .) -}}
{{- $tls := dict "certificate" "../tls/tls.crt" "key" "../tls/tls.key" "authority" "../tls/ca.crt" -}}
{{- /* The node file has IPv6 addresses in brackets, and certificates have them without. */ -}}
{{- $hosts := list -}}
{{- range include "millpond.hosts" . | splitList "," -}}
  {{- $hosts = append $hosts (ternary (printf "[%s]" .) . (contains ":" .)) -}}
{{- end -}}
{{- $node := dict "cluster" "cluster.toml" "authentication" true "hosts" $hosts "tls" $tls -}}
{{- /* The root of a volume may belong to root and hold lost+found. */ -}}
{{- $_ := set $node "data" "/var/lib/millpond/data" -}}
cluster.toml: |
  {{- include "millpond.toml" (set (deepCopy .Values.config.cluster) "stateful_set" $pods) | trim | nindent 2 }}
node.toml: |
  {{- include "millpond.toml" (mergeOverwrite (deepCopy .Values.config.node) $node) | trim | nindent 2 }}
{{- end }}

{{/* The settings on which all nodes must agree, so that a rolling restart cannot change them. */}}
{{- define "millpond.fixedSettings" -}}
{{- $defaults := dict "routing" "hash" "cookie" "millpond" "clusterDomain" .Values.clusterDomain -}}
{{- mergeOverwrite $defaults (pick .Values.config.cluster "name" "shards" "replication" "routing" "cookie") | toJson -}}
{{- end }}
