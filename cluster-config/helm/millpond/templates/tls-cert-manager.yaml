{{- if eq .Values.tls.source "cert-manager" }}
{{- $name := include "millpond.name" . }}
{{- $cluster := .Values.config.cluster.name }}
{{- if not .Values.tls.certManager.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "millpond.metadata" (list . "-self-signed") | nindent 2 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "millpond.metadata" (list . "-ca") | nindent 2 }}
spec:
  secretName: {{ $name }}-ca
  isCA: true
  commonName: {{ $name }} authority
  duration: 87600h
  # With a new key, the certificates from before and after a renewal would not trust each other.
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Never}
  issuerRef: {kind: Issuer, name: {{ $name }}-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "millpond.metadata" (list . "-ca") | nindent 2 }}
spec:
  ca:
    secretName: {{ $name }}-ca
{{- end }}
{{- $names := list (printf "*.%s.millpond" $cluster) (printf "*.%s" (include "millpond.domain" .)) "localhost" }}
{{- $addresses := list "127.0.0.1" "::1" }}
{{- range include "millpond.hosts" . | splitList "," }}
{{- if regexMatch "^[0-9.]+$|:" . }}{{ $addresses = append $addresses . }}{{ else }}{{ $names = append $names . }}{{ end }}
{{- end }}
{{- $node := dict "dnsNames" $names "ipAddresses" $addresses "usages" (list "digital signature" "server auth" "client auth") }}
{{- $admin := dict "dnsNames" (list (printf "admin.%s.millpond" $cluster)) "usages" (list "digital signature" "client auth") }}
{{- range $holder, $subject := dict "node" $node "admin" $admin }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "millpond.metadata" (list $ (printf "-%s" $holder)) | nindent 2 }}
spec:
  secretName: {{ $name }}-{{ $holder }}-tls
  commonName: {{ first $subject.dnsNames | quote }}
  {{- toYaml $subject | nindent 2 }}
  duration: {{ mul $.Values.tls.days 24 }}h
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  issuerRef:
    {{- $.Values.tls.certManager.issuerRef | default (dict "kind" "Issuer" "name" (printf "%s-ca" $name)) | toYaml | nindent 4 }}
{{- end }}
{{- end }}
