---
# The values of the raftcache chart, with their defaults. The guide is docs/how-to/operations/kubernetes.md.

image:
  # Required: where you have pushed the image of deploy/Dockerfile.
  repository: ""
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []
# The first part of the name of every object. The default is RELEASE-raftcache, or RELEASE if that contains "raftcache".
# A default that is longer than 45 characters, or no valid name of a Service, is adapted and gets a hash.
fullnameOverride: ""
clusterDomain: cluster.local

# The number of pods. An upgrade adds new pods to the cluster, and moves the data off those that are to go.
replicaCount: 3
# The number of raftcache nodes in each pod. A node uses one core and needs at least 512 MiB. It can only be raised.
processes: 1
# The shards of a new cluster. With 0 it gets the fewest that give each node a replica. It splits them as it grows.
shards: 0
# The resources of each pod. Nodes size their buffers by the memory limit. A CPU limit would delay their heartbeats.
resources:
  requests: {cpu: 1, memory: 2Gi}
  limits: {memory: 2Gi}
# The volume of each pod. Every write waits for an fsync, so choose SSDs.
persistence:
  size: 32Gi
  storageClass: ""

tls:
  # Whether the gRPC, Redis and admin ports use TLS. Connections between nodes always do.
  enabled: true
  # The chart creates an authority and a certificate, unless one of the next two values is set.
  # A Secret with tls.crt, tls.key and ca.crt.
  existingSecret: ""
  # An issuer of cert-manager that fills in ca.crt, as in {kind: ClusterIssuer, name: internal-ca}.
  issuerRef: {}
  # Further DNS names under which clients reach the cluster.
  extraNames: []

# The users, by name. Each gets a random password in the Secret FULLNAME-user-NAME, unless `existingSecret` names a
# Secret with the key `password`. A user who is removed from here is deleted.
#   web: {roles: [readwrite]}
users:
  admin: {roles: [admin]}
  # The chart's Jobs sign in as this user. Its password also lets them create the cluster.
  helm: {roles: [admin]}
  # These two exist only with backup.enabled and metrics.serviceMonitor.enabled.
  backup: {roles: [backup]}
  prometheus: {roles: [monitor]}
# Roles besides admin, operator, monitor, backup, readwrite and readonly. A role that is removed from here stays.
#   shop:
#     keys: [{access: [read, write], namespace: redis-0, prefix: "shop:"}]
#     channels: [{access: [read, write], prefix: "shop:"}]
#     privileges: [scripts]
#   pages:  # Without `flush`, a role cannot run FLUSHDB. The role readwrite can.
#     keys: [{access: [read, write, flush], namespace: redis-1}]
roles: {}
# The names of further roles that `users` may have, which you manage with `raftcache auth role`.
existingRoles: []
# The namespaces of keys. Redis database N is redis-N. `kind` (pinned or sharded) applies only to a new namespace.
# A namespace or limit that is removed from here stays; `none` lifts a limit. `evict` needs no limit: it also applies
# when the volumes or the memory run short. Turning it on for stored keys needs confirmLoss.
#   redis-0: {maxBytes: 4GiB, maxKeys: none, evict: s3fifo, defaultTtl: 1h, kind: pinned}
namespaces: {}
# Settings of the whole cluster, as for `raftcache cluster set`. A setting that is removed from here keeps its value.
#   replicas: 5
#   heal.after: 30m
clusterSettings: {}
# Whether an upgrade may evict stored keys or lower the failure tolerance. Otherwise it fails, and the log of its Job
# says how much would be lost. Keeping fewer backups needs it too, to take effect. Give it for one upgrade, with --set.
confirmLoss: false
# Settings of each node, by section (docs/how-to/operations/settings.md). A change restarts the pods one at a time.
#   limits: {connections_max: 20000}
settings: {}

service:
  type: ClusterIP
  annotations: {}
redis:
  enabled: true
  # The port of the Service.
  port: 6379
  # Sentinel sends clients to the name of a pod, so it serves only those inside Kubernetes.
  sentinel:
    enabled: true
    port: 26379

# Limits who may connect to the nodes, if your network plugin enforces NetworkPolicies. Only nodes reach the peer port.
# `clients` and `monitoring` are lists of podSelector, namespaceSelector and ipBlock, as in a policy's `from`.
networkPolicy:
  enabled: false
  # Who reaches the gRPC, Redis and Sentinel ports. The default is every pod of the release's namespace.
  clients:
    - podSelector: {}
  # Who reaches the admin port, with the metrics and the console. Probes and `kubectl port-forward` need no entry.
  monitoring: []
  # Further ingress rules, such as for a service mesh or for a port that `settings` opens.
  extraIngress: []

# These objects need the Prometheus Operator. `labels` are those by which your Prometheus selects them.
metrics:
  serviceMonitor:
    enabled: false
    interval: 30s
    labels: {}
  prometheusRule:
    enabled: false
    labels: {}
    # The address at which you serve the documentation site (`make site`). With it, each alert has a runbook_url.
    runbookBaseUrl: ""

backup:
  enabled: false
  every: 24h
  # The time of day in UTC, as in "03:00".
  at: ""
  # A backup stays if it is one of the newest `keep`, or the last one of so many hours, days or weeks.
  # If all four are 0, keep and keepDaily are 7.
  keep: 0
  keepHourly: 0
  keepDaily: 0
  keepWeekly: 0
  # The uncompressed bytes that are saved per second, as in 50MiB, or 0 for no limit. The default is 6MiB for each node.
  rate: ""
  encryption:
    # A Secret whose key `backup.key` is a file from `raftcache backup keygen`. Without it, backups are not encrypted.
    # The chart makes no such key, because it would be lost together with the cluster.
    existingSecret: ""
  s3:
    # As in s3://bucket/folder. Without it, backups go to a volume.
    url: ""
    # The address of a store other than Amazon's.
    endpoint: ""
    region: ""
    # A Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
    existingSecret: ""
    # A Secret with ca.crt, if the store's certificate is from an authority of your own.
    caSecret: ""
  # A ServiceAccount that has access to the bucket, in place of that Secret.
  serviceAccountName: ""
  persistence:
    size: 64Gi
    storageClass: ""
    existingClaim: ""
  # Fills a new cluster from the backups before it serves clients. It has no effect on a cluster that exists.
  restore:
    enabled: false
    # The default is the newest backup.
    name: ""
    # Whether to restore a plain backup although `encryption` is set. Nothing then proves who wrote it.
    noKey: false
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 1Gi}
  podAnnotations: {}
  # Further variables, such as options of the AWS SDK.
  extraEnv: []

# The Jobs that create and configure the cluster.
jobs:
  # A Job never ends while a service mesh's proxy runs in its pod. To leave that out: {linkerd.io/inject: disabled}.
  podAnnotations: {}
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 256Mi}

# `required` gives each pod a machine of its own. With `preferred`, one machine may hold all replicas of a shard.
podAntiAffinity: required
nodeAffinity: {}
# The default spreads the pods over zones where that is possible.
topologySpreadConstraints: []
podDisruptionBudget:
  enabled: true
# How long a restarted pod must be ready before the next one stops. DNS caches may hold its old address for 30 s.
minReadySeconds: 30
podAnnotations: {}
extraEnv: []

# The remaining values also apply to the pods of Jobs and backups.
podLabels: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
