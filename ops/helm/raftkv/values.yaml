# docs/operate/kubernetes.md has the steps for installing, resizing and repairing a cluster.

# Required: the image that you have built from docker/Dockerfile, such as registry.example.com/raftkv:0.1.0.
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# Voters in each shard. 3 survive one failure, and 5 survive two. 0 stops the cluster, and keeps its data.
replicas: 3
# The highest number of a shard. 1 is a cluster without shards.
shards: 1
# Numbers up to `shards` that `raftkv shard remove` has removed. They get no pods.
removedShards: []

# Settings of the nodes, such as {maxmemory: 4gb, log_format: json}. For IPv6, set {bind: "::"}.
settings: {}

# A Secret with the keys requirepass and cluster.secret, and with metrics.password and backup.password if you enable
# those features. Without it, the chart generates one. Argo CD and other users of `helm template` must set it.
existingSecret: ""

tls:
  # A Secret with tls.crt, tls.key and ca.crt. It turns on TLS for all ports.
  secret: ""

# The volume of each node. Kubernetes refuses to change these values after the installation.
storage:
  size: 10Gi
  # Empty for the default class.
  className: ""

# A node sizes its caches by the memory limit. A CPU limit would pause the leader, and with it all clients.
resources:
  requests: {cpu: "1", memory: 2Gi}
  limits: {memory: 2Gi}

# Whether the nodes of a shard run on different machines, and evenly in the zones: required, preferred or none.
spread:
  machines: required
  zones: preferred

networkPolicy:
  enabled: true
  # The peers that may use the ports for clients. By default, these are the pods with this label in any namespace.
  clients:
    - namespaceSelector: {}
      podSelector:
        matchLabels: {raftkv-client: "true"}

metrics:
  # Creates the user `prometheus`, and admits scrapes from the namespace below.
  enabled: false
  prometheusNamespace: monitoring
  # These two need the Prometheus Operator. The alerts cover all clusters of a Prometheus, so enable them only once.
  podMonitor: true
  alerts: true
  # The labels by which your Prometheus selects PodMonitors and PrometheusRules.
  labels: {}

# docs/operate/backups.md explains the next three sections.
backup:
  # An archive, such as s3://bucket/prod. Creates the user `backup`, and a pod that copies each change there.
  url: ""
  # How far back a restore can go.
  retention: 14d
  # Public keys of age, such as [age1...].
  encryptTo: []

restore:
  # A new cluster begins with the data of this archive. The value may stay set: a pod that finds a cluster joins it.
  url: ""
  # A time such as 2027-01-31T10:41:07Z, or a log entry index. Empty for the latest restore point.
  at: ""
  # The id of the cluster to restore. Required if the archive has several, but only when a restore takes place.
  cluster: ""
  # The ids of later clusters in the archive, whose writes you give up.
  supersede: []
  # For an encrypted archive: a Secret with the private key as age.key. You can delete it after the restore.
  keySecret: ""

# How a backup and a restore log in to the object storage.
archive:
  # A Secret whose keys become variables, such as AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION.
  secret: ""
  # Or a ServiceAccount with an identity in your cloud. While restore.url is set, the nodes' pods have it too.
  serviceAccountName: ""

# The pods mount their volumes, but run no node. This is for `raftkv recover`.
maintenance: false

# A pod that is deleted goes on running while the majority needs it, but at most for this time.
terminationGracePeriodSeconds: 3600
# An upgrade replaces the next pod when the previous one has been ready for this time.
minReadySeconds: 10

# For the pods of the nodes.
podAnnotations: {}
podLabels: {}
priorityClassName: ""

# For all pods.
nodeSelector: {}
tolerations: []
# OpenShift assigns the three ids itself: set them to null there.
podSecurityContext:
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  runAsNonRoot: true
  seccompProfile: {type: RuntimeDefault}
