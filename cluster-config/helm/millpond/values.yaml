# docs/DEPLOY.md describes the chart, and docs/CONFIG.md the settings under `config`.

# The number of nodes, at least `config.cluster.replication`, and exactly 1 if that is 1.
# Lower it with `helm upgrade`, not with `kubectl scale`.
replicas: 3

image:
  # Millpond has no published image. Build cluster-config/container/Containerfile and push it to your registry.
  repository: millpond
  # Empty means the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Such as [{name: registry}].
  pullSecrets: []

# A change restarts the pods, one at a time.
config:
  # The cluster file, without `nodes` and `stateful_set`.
  cluster:
    # These three cannot be changed after the installation.
    name: logs
    shards: 16
    replication: 3
    # retention: {age: 30d}
    # tier: {url: "s3://logs/tier", after: 7d}
    # backup: {url: "s3://logs/backups", every: 6h}
    # issuers:
    #   - issuer: https://login.example.com/realms/main
    #     audience: millpond
    #     grants: [{claim: groups, value: developers, roles: [read]}]
  # The node file. The chart sets `cluster`, `data`, `authentication`, `hosts`, the ports, and the nodes' certificate in `tls`.
  node: {}
    # log_level: debug
    # encryption: {key_file: /etc/keys/master.key}
    # For IPv6:
    # http: "[::]:3100"
    # peer: "[::]:4100"

# More names or IP addresses by which clients reach the cluster, such as a load balancer's. They are added to the certificate.
# Write them without a port, and IPv6 addresses without brackets.
hosts: []
clusterDomain: cluster.local
# The name of the StatefulSet and the Service, and the prefix of all others. Empty derives it from the release.
fullnameOverride: ""

tls:
  # bootstrap: a job creates a CA and the certificates, and a CronJob renews them.
  # cert-manager: cert-manager issues them.
  # existing: you provide two Secrets.
  source: bootstrap
  # The validity of the certificates, unless they are existing ones.
  days: 365
  bootstrap:
    schedule: "17 3 * * *"
  certManager:
    # Such as {kind: ClusterIssuer, name: private-ca}. It must fill in ca.crt. Empty creates a CA for this release.
    issuerRef: {}
  # Each has tls.crt, tls.key and ca.crt.
  existing:
    nodeSecret: ""
    adminSecret: ""

# Kubernetes does not let an upgrade change these.
persistence:
  size: 50Gi
  # Empty means the default class.
  storageClass: ""

# `memory_bytes` defaults to half of the memory limit.
resources:
  requests:
    cpu: 500m
    memory: 2Gi
  limits:
    memory: 2Gi

service:
  type: ClusterIP
  port: 3100
  annotations: {}

# The ports of `config.node.listeners`, for the pods and the Service. Such as [{name: syslog, port: 5514, protocol: TCP}].
extraPorts: []
# As in a container's specification. Credentials for the tier and for backups go here.
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []

# Whether pods must, or only should, run on different hosts and in different zones: required, preferred or none.
spread:
  hosts: preferred
  zones: preferred
nodeSelector: {}
tolerations: []
priorityClassName: ""

disruptionBudget:
  enabled: true

# Admits only the nodes to the peer port.
networkPolicy:
  enabled: false
  # Who may use the other ports besides the release's own pods, as in a NetworkPolicy's `from`. Empty means everyone.
  clients: []

# Fields that replace those of the nodes' probes, such as {timeoutSeconds: 30} or another handler.
probes:
  startup: {}
  readiness: {}
  liveness: {}

# How long a stopping pod keeps serving while it is taken out of the Service.
stopDelaySeconds: 5

podAnnotations: {}
podLabels: {}
# Leaves the user and group ids out of `podSecurityContext`, so that OpenShift can assign them.
openshift: false
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  # Otherwise every start changes the owner of every file.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

# The nodes' service account. It has no rights in Kubernetes, but a cloud may give it access to a bucket.
serviceAccount:
  annotations: {}

jobs:
  # The hooks that drain and remove nodes when `replicas` is lowered.
  shrink: true
  # For example, to keep out a service mesh's sidecar, with which a job never ends.
  podAnnotations: {}
  resources:
    requests:
      cpu: 50m
      memory: 64Mi
    limits:
      memory: 256Mi

# Stops all nodes, and runs `millpond recover` on the volume of one pod. Only for a majority that is lost for good.
recovery:
  enabled: false
  # The ordinal of the surviving pod.
  pod: 0
  # Runs `millpond store attach` on an empty volume instead, after all volumes are lost.
  attach: false
  # Empty means [--dry-run], so pass [--yes] to go on.
  args: []

# A DaemonSet of `millpond agent`, which sends the logs of all pods to this cluster. docs/AGENT.md describes it.
# It mounts host directories, so the namespace needs the Pod Security level `privileged`.
agent:
  enabled: false
  # A Secret with a token of the role `write` under the key `token`. The pods wait until it exists.
  tokenSecret: ""
  # Empty means the token's tenant.
  tenant: ""
  # The agent's file, as in docs/AGENT.md. The image cannot read the journal.
  config:
    files:
      - paths: [/var/log/pods/*/*/*.log]
  # Mounted read-only at the same paths. Add the targets of links, such as /var/lib/docker/containers with Docker.
  hostPaths: [/var/log/pods]
  # The host's directory for the spool and the read positions. Empty means /var/lib/millpond-agent/NAMESPACE_NAME.
  stateDirectory: ""
  spoolSize: 1GiB
  # For /metrics and the probes, without TLS or authentication.
  metricsPort: 3110
  probes:
    readiness: {}
    liveness: {}
  resources:
    requests:
      cpu: 50m
      memory: 64Mi
    limits:
      memory: 256Mi
  nodeSelector:
    kubernetes.io/os: linux
  # Every host has logs, whatever its taints.
  tolerations:
    - operator: Exists
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
  # The pods' logs belong to root. The container has no capabilities.
  podSecurityContext:
    runAsUser: 0
    runAsGroup: 0
    seccompProfile:
      type: RuntimeDefault

# `labels` are those by which your Prometheus or Grafana selects each kind.
monitoring:
  serviceMonitor:
    enabled: false
    labels: {}
    interval: 30s
    # A Secret with any Millpond token under the key `token`. Not needed with `config.node.open_metrics`.
    tokenSecret: ""
  prometheusRule:
    enabled: false
    labels: {}
  dashboards:
    enabled: false
    labels:
      grafana_dashboard: "1"
