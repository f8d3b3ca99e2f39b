{{- if (.Values.recovery).enabled }}
{{- if ge (int .Values.recovery.pod) (int .Values.config.cluster.replication) }}
{{- fail "recovery.pod must be below config.cluster.replication, because those pods form a new cluster if all of them are empty" }}
{{- end }}
{{- $pod := printf "%s-%d" (include "millpond.name" .) (int .Values.recovery.pod) }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "millpond.metadata" (list . "-recovery") | nindent 2 }}
  annotations:
    # A hook, so that a rollback to this revision does not recover again. The job stays, with its report.
    helm.sh/hook: post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  # The first attempts fail while the nodes are still stopping.
  backoffLimit: 4
  template:
    metadata:
      {{- /* A cloud may grant access to the stores by a pod's labels. */}}
      {{- merge (include "millpond.jobPodMetadata" (list . "recovery") | fromYaml) (dict "labels" (.Values.podLabels | default dict)) | toYaml | nindent 6 }}
    spec:
      {{- include "millpond.pod" . | nindent 6 }}
      restartPolicy: Never
      serviceAccountName: {{ include "millpond.name" . | quote }}
      # The node's id follows from this.
      hostname: {{ $pod }}
      containers:
        - {{ include "millpond.nodeContainer" . | indent 10 | trim }}
          args: {{ concat (ternary (list "store" "attach") (list "recover") (.Values.recovery.attach | default false)) (.Values.recovery.args | default (list "--dry-run")) | toJson }}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: data-{{ $pod }}}
        {{- include "millpond.nodeVolumes" . | nindent 8 }}
{{- end }}
