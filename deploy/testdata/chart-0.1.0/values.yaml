image:
  # The repository is required. Build the image from deploy/Dockerfile.
  repository: ""
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

replicaCount: 3

# "postgres" or "sqlite". SQLite allows only one replica.
store: postgres
postgres:
  # A Secret with the database URL in the key "url". If that URL points to a transaction
  # pooler, add a direct URL in the key "listen-url".
  secretName: ""
sqlite:
  size: 10Gi
  # The storage class must provide a block device, not a network file system.
  storageClassName: ""

auth:
  # A Secret whose "jwt-secret" key holds the HMAC key used to verify JWTs.
  # Alternatively, set jwt-jwks-url or jwt-public-key-file under "flags" below.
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

resources:
  requests: { cpu: 250m, memory: 1Gi }
  limits: { memory: 2Gi }

extraEnv: []
extraVolumes: []
extraVolumeMounts: []
podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}
