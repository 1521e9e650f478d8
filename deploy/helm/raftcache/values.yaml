---
# Default values for the raftcache chart. For instructions, see docs/how-to/operations/kubernetes.md.

image:
  # Required. The repository to which you have pushed the image built from deploy/Dockerfile.
  repository: ""
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []
# The prefix of every object's name. The default is RELEASE-raftcache, or RELEASE if the release name contains
# "raftcache". If the default is longer than 45 characters or is not a valid Service name, the chart adjusts it and
# appends a hash.
fullnameOverride: ""
clusterDomain: cluster.local

# The number of pods. When you change it, `helm upgrade` adds new pods to the cluster, or moves the data off the surplus
# pods before it removes them.
replicaCount: 3
# The number of raftcache nodes in each pod. Each node uses one core and needs at least 512 MiB of memory. You can
# increase this value later, but not decrease it.
processes: 1
# The initial number of shards. With 0, a new cluster starts with just enough shards to give every node a replica.
# Shards are split automatically as the cluster grows.
shards: 0
# The resources of each pod. Nodes size their buffers according to the memory limit. Avoid a CPU limit, because
# throttling delays Raft heartbeats.
resources:
  requests: {cpu: 1, memory: 2Gi}
  limits: {memory: 2Gi}
# The persistent volume of each pod. Use SSDs, because every write waits for an fsync.
persistence:
  size: 32Gi
  storageClass: ""

tls:
  # Whether the gRPC, Redis and admin ports use TLS. Connections between nodes always do.
  enabled: true
  # The name of a Secret that contains tls.crt, tls.key and ca.crt. If neither existingSecret nor issuerRef is set, the
  # chart creates its own certificate authority (CA) and certificate.
  existingSecret: ""
  # A cert-manager issuer, such as {kind: ClusterIssuer, name: internal-ca}. The issuer must provide ca.crt.
  issuerRef: {}
  # Additional DNS names that clients use to reach the cluster.
  extraNames: []

# The cluster's users, by name. Each user gets a random password, which is stored in the Secret FULLNAME-user-NAME. To
# supply your own, set the user's `existingSecret` to a Secret with the key `password`. If you remove a user from this
# list, the user is deleted from the cluster.
#   web: {roles: [readwrite]}
users:
  admin: {roles: [admin]}
  # The chart's Jobs authenticate as this user, and also use its password to create the cluster.
  helm: {roles: [admin]}
  # These two users are created only if backup.enabled or metrics.serviceMonitor.enabled is set, respectively.
  backup: {roles: [backup]}
  prometheus: {roles: [monitor]}
# Custom roles, in addition to the built-in roles admin, operator, monitor, backup, readwrite and readonly. Removing a
# role from this list does not delete it from the cluster.
#   shop:
#     keys: [{access: [read, write], namespace: redis-0, prefix: "shop:"}]
#     channels: [{access: [read, write], prefix: "shop:"}]
#     privileges: [scripts]
#   pages:  # Without `flush`, a role cannot run FLUSHDB. The role readwrite can.
#     keys: [{access: [read, write, flush], namespace: redis-1}]
roles: {}
# The names of roles that you manage yourself with `raftcache auth role` and want to assign in `users`.
existingRoles: []
# The raftcache namespaces to create. Redis database N is the namespace redis-N. `kind` (pinned or sharded) takes effect
# only when the namespace is created. Removing a namespace or a limit from this list does not change the cluster, so set
# a limit to `none` to remove it. `evict` also works without a limit, in which case keys are evicted when disk space
# runs low. Enabling eviction for a namespace that already contains keys requires confirmLoss.
#   redis-0: {maxBytes: 4GiB, maxKeys: none, evict: s3fifo, defaultTtl: 1h, kind: pinned}
namespaces: {}
# Cluster-wide settings, as accepted by `raftcache cluster set`. If you remove a setting from this list, it keeps its
# current value.
#   replicas: 5
#   heal.after: 30m
clusterSettings: {}
# Allows an upgrade to evict stored keys or reduce the cluster's failure tolerance. Without this confirmation, such an
# upgrade fails, and the log of its Job shows how much would be lost. Reducing the number of backups to keep also takes
# effect only with this confirmation. Pass it with --set for a single upgrade.
confirmLoss: false
# Node settings, grouped by section (see docs/how-to/operations/settings.md). Changing them restarts the pods one at a
# time.
#   limits: {connections_max: 20000}
settings: {}

service:
  type: ClusterIP
  annotations: {}
redis:
  enabled: true
  # The port of the Service.
  port: 6379
  # Sentinel directs clients to the DNS name of a pod, so it works only for clients inside Kubernetes.
  sentinel:
    enabled: true
    port: 26379

# Restricts who can connect to the nodes, provided that your network plugin enforces NetworkPolicies. Only other nodes
# can reach the peer port. `clients` and `monitoring` are lists of podSelector, namespaceSelector and ipBlock entries,
# as in the `from` field of a NetworkPolicy.
networkPolicy:
  enabled: false
  # Who can connect to the gRPC, Redis and Sentinel ports. The default is every pod in the release's namespace.
  clients:
    - podSelector: {}
  # Who can connect to the admin port, which serves the metrics and the console. Probes and `kubectl port-forward` work
  # without an entry.
  monitoring: []
  # Additional ingress rules, for example for a service mesh or for a port that you open in `settings`.
  extraIngress: []

# These objects require the Prometheus Operator. Set `labels` to the labels that your Prometheus uses to select them.
metrics:
  serviceMonitor:
    enabled: false
    interval: 30s
    labels: {}
  prometheusRule:
    enabled: false
    labels: {}
    # The URL at which you host the documentation site (built with `make site`). If set, each alert gets a runbook_url.
    runbookBaseUrl: ""

backup:
  enabled: false
  every: 24h
  # The time of day at which backups run, in UTC, such as "03:00".
  at: ""
  # The retention policy. The newest `keep` backups are kept, as well as the last backup of each hour, day and week for
  # the given number of hours, days and weeks. If all four values are 0, keep and keepDaily default to 7.
  keep: 0
  keepHourly: 0
  keepDaily: 0
  keepWeekly: 0
  # The maximum backup rate in uncompressed bytes per second, such as 50MiB, or 0 for no limit. The default is 6MiB per
  # node.
  rate: ""
  # To encrypt backups, set `existingSecret` to the name of a Secret whose entry `backup.key` contains a key from
  # `raftcache backup keygen`. The chart does not generate this key, because it would then be lost with the cluster.
  encryption: {}
  s3:
    # The location of the backups, such as s3://bucket/folder. If empty, backups are stored on a persistent volume.
    url: ""
    # The endpoint of an S3-compatible service, if you do not use Amazon S3.
    endpoint: ""
    region: ""
    # The name of a Secret that contains AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
    existingSecret: ""
    # The name of a Secret that contains ca.crt, if the service's certificate was issued by a private CA.
    caSecret: ""
  # A ServiceAccount with access to the bucket, as an alternative to s3.existingSecret.
  serviceAccountName: ""
  persistence:
    size: 64Gi
    storageClass: ""
    existingClaim: ""
  # Restores a backup into a new cluster before the cluster serves clients. This has no effect on an existing cluster.
  restore:
    enabled: false
    # The name of the backup to restore. The default is the newest backup.
    name: ""
    # Allows an unencrypted backup to be restored even though `encryption` is set. The origin of such a backup cannot be
    # verified.
    noKey: false
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 1Gi}
  podAnnotations: {}
  # Additional environment variables, such as options for the AWS SDK.
  extraEnv: []

# The Jobs that create and configure the cluster.
jobs:
  # A Job cannot complete while a service mesh proxy is running in its pod, so disable proxy injection here, for example
  # with {linkerd.io/inject: disabled}.
  podAnnotations: {}
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 256Mi}

# With `required`, each pod runs on a different machine. With `preferred`, pods can share a machine, so one machine may
# hold all replicas of a shard.
podAntiAffinity: required
nodeAffinity: {}
# By default, the pods are spread across zones where possible.
topologySpreadConstraints: []
podDisruptionBudget:
  enabled: true
# How long a restarted pod must be ready before the next pod is stopped. This delay is needed because DNS caches can
# keep a pod's old address for 30 s.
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
