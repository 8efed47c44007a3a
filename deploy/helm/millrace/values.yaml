# Values of the Millrace chart. See docs/guides/kubernetes.md.

# Number of nodes: 1 for a single server, or at least 3 for a cluster. A cluster cannot shrink below 3. After
# `kubectl scale`, an upgrade keeps the current number unless this value changes.
replicas: 3

# Seconds in which a surplus pod must move its replicas to other nodes before Kubernetes kills it. This is the
# termination grace period of the pods, but any other stop takes only seconds.
scaleDownSecondsMax: 21600

image:
  repository: millrace
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The server runs one worker for each requested CPU, and sizes its caches to the memory limit.
resources:
  requests: {cpu: 2, memory: 4Gi}
  limits: {memory: 4Gi}

# The volumes of each node. Kubernetes does not allow changes to these values after the installation.
persistence:
  # In Gi or Ti. Three quarters are for the log, unless settings.log-bytes-max is set.
  size: 100Gi
  # Use block storage, not NFS. Empty selects the cluster's default class.
  storageClass: ""
  # Further volumes, one for each local disk. They hold the records, and the first volume then needs only a few GiB.
  drives:
    count: 0
    # The logs may fill 90 % of each, unless settings.log-bytes-max is set.
    size: 100Gi
    storageClass: ""

# Settings of `millrace serve`, named and written like its flags. They override the chart's own choices. For example:
#   tier: s3://my-bucket/millrace
#   log-format: json
# URLs that can have a password reach the server as variables, so that they are not among its arguments. To keep one
# out of the pod's specification too, put its variable into environmentSecret, such as MILLRACE_SCHEMA_REGISTRY_URL.
settings: {}

# Secret with the keys `root-token` and `join-secret`, each at least 32 random characters. If it is empty, the chart
# generates one. That needs access to the cluster, so set this value if you use `helm template` or Argo CD.
existingSecret: ""

# Secret whose keys become environment variables of the server, such as AWS_ACCESS_KEY_ID for the tier.
environmentSecret: ""

# Secret of type kubernetes.io/tls for the HTTP and Kafka ports. Required, unless plaintext is true.
tlsSecret: ""

# Run without tlsSecret, so that access tokens and records cross the network unencrypted. Tokens are still required, and
# traffic between nodes is still encrypted.
plaintext: false

# Secret whose key `ca.crt` has the authorities of client certificates. If it is set, every client must present a
# certificate. Probes and Prometheus use the monitoring port, 8090, and need none. Requires tlsSecret.
clientCASecret: ""

# The Service for HTTP and gRPC clients, and for the first connection of Kafka clients. gRPC clients that can reach
# the DNS names of the pods then connect to leaders directly. To advertise other addresses, use settings.advertise.
service:
  type: ClusterIP
  annotations: {}

kafka:
  enabled: true
  # HOST:PORT at which Kafka clients reach port 9092 of one pod. $(POD_NAME) stands for its name. The default works only
  # inside Kubernetes: the pod's IP address, or its DNS name with TLS or IPv6.
  advertise: ""
  # A second listener, on port 9094, for clients outside Kubernetes.
  external:
    # Enables the listener. HOST:PORT at which its clients reach one pod, as in $(POD_NAME).kafka.example.org:9094.
    advertise: ""
    # They replace the top-level values of the same names for this listener.
    tlsSecret: ""
    clientCASecret: ""
    # The allowed mechanisms: plain, scram-sha-256, scram-sha-512, oauthbearer and certificate. Empty allows all.
    auth: []
  # One Service for each pod, named like the pod, for clients outside Kubernetes. If the external listener is enabled,
  # they lead to it, and so does a Service with the suffix -external, for the first connection. Only Helm creates these
  # Services, so add nodes with `replicas`, not with `kubectl scale`.
  podServices:
    enabled: false
    type: LoadBalancer
    # $(POD_NAME) is replaced here too.
    annotations: {}

# `required` puts each node on its own machine and spreads the nodes evenly over the zones. Machines must then have the
# label topology.kubernetes.io/zone. `preferred` also schedules on a smaller cluster, such as one on a laptop.
spread: required

# Before `helm upgrade` changes anything, Jobs check that a pod can start, that the settings are valid, and that all
# nodes are up and caught up.
upgradeCheck: true
# Seconds in which the pod of a check must be scheduled and pull the image. Raise it for a slow registry or autoscaler.
upgradeCheckStartSeconds: 45

# Allow only the nodes to connect to the peer port.
networkPolicy: true

# A ServiceMonitor for the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}
  # Secret whose key `token` has an access token with account-metrics on all basins. Required, unless
  # settings.metrics-no-auth is true.
  tokenSecret: ""
  # With tlsSecret, the tlsConfig of the endpoint, for example its `serverName` and `ca`.
  tlsConfig: {}

# The address on which the server listens. Use "[::]" in a cluster with IPv6.
bindAddress: 0.0.0.0
clusterDomain: cluster.local

# For example, a cloud role that may use the tier's bucket.
serviceAccountAnnotations: {}

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  # This profile usually blocks io_uring. The server then uses helper threads.
  seccompProfile: {type: RuntimeDefault}

securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
# Additional volumes, for example for an init file or a service account key.
extraVolumes: []
extraVolumeMounts: []
