image:
  # The repository is required. Build the image from deploy/Dockerfile.
  repository: ""
  # The default is the chart's appVersion. Quote a tag such as "1.10", which YAML reads as 1.1.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Set this to "" if an autoscaler owns the count. Then also set flags.replicas to the
# autoscaler's maximum plus 2, so that pods warn if the database has too few connections.
#
# With server-side apply (Helm 4), an upgrade keeps a count set by "kubectl scale". To
# take the count back, change this value and pass --force-conflicts.
replicaCount: 2

# "postgres" or "sqlite". SQLite allows only one replica.
store: postgres
postgres:
  # A Secret with the database URL in the key "url". If that URL points to a transaction
  # pooler, add a direct URL in the key "listen-url".
  secretName: ""
  # At least 20. A rollout runs two extra pods, so the defaults need at most 96 connections.
  # PostgreSQL's defaults allow 97, which your applications share.
  connectionsPerReplica: 24
sqlite:
  size: 10Gi
  # The storage class must provide a block device, not a network file system.
  storageClassName: ""

auth:
  # A Secret whose "jwt-secret" key holds the HMAC key used to verify JWTs.
  # Alternatively, set jwt-jwks-url and jwt-audience, or jwt-public-key-file, under "flags" below.
  secretName: ""

tls:
  # A kubernetes.io/tls Secret, which enables TLS on the gRPC and HTTP ports.
  secretName: ""
  # A Secret with CA certificates in the key "ca.crt", which enables mutual TLS.
  clientCASecretName: ""

# Other flags of "fanfare serve", without the leading dashes. If a value is a list, the
# flag is passed once for each element.
flags:
  log-format: json

# How long a terminating pod keeps serving while load balancers remove it.
drainDelaySeconds: 5

service:
  type: ClusterIP
  annotations: {}

# The chart sets GOMEMLIMIT to 80% of the memory limit, unless extraEnv sets it.
resources:
  requests: { cpu: 250m, memory: 1Gi }
  limits: { memory: 2Gi }

serviceAccount:
  create: false
  # The default is the Deployment's name if "create" is true, and otherwise "default".
  name: ""
  annotations: {}
  # Fanfare does not use the Kubernetes API, but a sidecar may need the token.
  automount: false

# These are merged over the chart's settings, which meet the "restricted" Pod Security level.
podSecurityContext:
  # Set this to null if the platform assigns the group, as OpenShift does.
  fsGroup: 65532
securityContext: {}

initContainers: []
extraContainers: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
podAnnotations: {}
podLabels: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
affinity: {}
# If this is empty, pods prefer different nodes.
topologySpreadConstraints: []
