# Made by `make pages`, of documentation/chart.py.

image:
  # Where you pushed them; /router, /verifier and /draft are added.
  repository: "localhost/paceline"
  # By default the chart's appVersion. Pools with a device add -cuda.
  tag: ""
  # Of all pods.
  pullPolicy: "IfNotPresent"
  # Names of Secrets.
  pullSecrets: []

# Pools by name. Each takes what `pool` does, and `config`: any setting of docs/configuration.md.
verifiers: {"main": {}}

# Likewise; `main: null` leaves that pool out. They look text up, or draft with `drafter` or config.engine.
drafts: {"main": {}}

# What holds for every pool that doesn't say otherwise.
pool:
  # Of its pods.
  nodeSelector: {}
  # Of its pods.
  tolerations: []
  # Of its pods.
  affinity: {}
  # Of its pods; one without a labelSelector gets theirs.
  topologySpreadConstraints: []
  # Of its pods.
  priorityClassName: ""
  # Of its image; wins over the tag.
  digest: ""
  scaling:
    # The one who sets `replicas`. `hpa` needs a custom metrics API, `keda` needs monitoring.prometheusUrl. `autoscaler`
    # is ours, for one pool of verifiers and at most one of drafts.
    owner: "fixed"
    # With `fixed`.
    replicas: 1
    # With the others. `hpa` and `keda` need 1 or more: they ask the pods, and none would ever come back.
    min: 1
    # With the others.
    max: 8
    # That `hpa` and `keda` aim at for each pod.
    sessions: 64
  # Of rollouts. With no GPU to spare, or a volume that one node mounts, take maxSurge 0 and maxUnavailable 1.
  strategy: {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}
  # Pods that may be evicted at once.
  disruptions: 1
  # Until a pod must have loaded its model.
  startupSeconds: 1800
  # From leaving the endpoints to SIGTERM.
  preStopSeconds: 5
  # From SIGTERM until its sessions must be over, or elsewhere. The grace period follows from both.
  drainSeconds: 40
  # Added to its pods.
  podAnnotations: {}
  # Added to its containers.
  env: []
  # Added to its pods.
  volumes: []
  # Added to its containers.
  volumeMounts: []
  # The target: a Hugging Face id, or a folder below /models. A draft pool needs it for a `drafter` only.
  model: "demo"
  drafter:
    # Folder of a hidden-state drafter, such as /models/eagle3. Name it for verifiers and drafts alike.
    checkpoint: ""
    # What is in that folder.
    kind: "dspark"
  # The resource of which a pod gets one, as nvidia.com/gpu or nvidia.com/mig-3g.40gb; empty for CPUs.
  device: ""
  # Of its pods.
  runtimeClassName: ""
  # Beside the device. On CPUs, the KV cache is sized to fit the memory limit.
  resources: {"requests": {"cpu": "2", "memory": "6Gi"}, "limits": {"memory": "6Gi"}}
  models:
    # A PersistentVolumeClaim of yours, mounted at /models; without one, each pod has an empty folder there.
    claim: ""
    # An init container fetches the model unless it is there. `false` asks no network, and only reads the claim.
    fetch: true
    # A Secret whose key `token` is for Hugging Face.
    tokenSecret: ""

router:
  # Of its pods.
  nodeSelector: {}
  # Of its pods.
  tolerations: []
  # Of its pods.
  affinity: {}
  # Of its pods; one without a labelSelector gets theirs.
  topologySpreadConstraints: []
  # Of its pods.
  priorityClassName: ""
  # Of its image; wins over the tag.
  digest: ""
  scaling:
    # The one who sets `replicas`. `hpa` needs a custom metrics API, `keda` needs monitoring.prometheusUrl. `autoscaler`
    # is ours, for one pool of verifiers and at most one of drafts.
    owner: "fixed"
    # With `fixed`.
    replicas: 1
    # With the others. `hpa` and `keda` need 1 or more: they ask the pods, and none would ever come back.
    min: 1
    # With the others.
    max: 8
    # That `hpa` and `keda` aim at for each pod.
    sessions: 64
  # Of rollouts. With no GPU to spare, or a volume that one node mounts, take maxSurge 0 and maxUnavailable 1.
  strategy: {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}
  # Pods that may be evicted at once.
  disruptions: 1
  # Until a pod must have loaded its model.
  startupSeconds: 1800
  # From leaving the endpoints to SIGTERM.
  preStopSeconds: 5
  # From SIGTERM until its sessions must be over, or elsewhere. The grace period follows from both.
  drainSeconds: 40
  # Added to its pods.
  podAnnotations: {}
  # Added to its containers.
  env: []
  # Added to its pods.
  volumes: []
  # Added to its containers.
  volumeMounts: []
  # `rayservice` needs KubeRay; Serve then scales between scaling.min and scaling.max.
  mode: "deployment"
  # Of its container.
  resources: {"requests": {"cpu": "1", "memory": "2Gi"}, "limits": {"memory": "2Gi"}}
  # A new router waits so long at most for the workers' rollouts, so that old routers outlive old workers.
  waitForWorkersSeconds: 900
  # Of its Service.
  serviceType: "ClusterIP"
  # A TLS Secret for both of its doors; empty for plain text, behind a gateway that ends TLS.
  tlsSecret: ""
  # A name in that certificate, which Prometheus and `helm test` hold it to; by default the Service's.
  tlsServerName: ""
  # A PersistentVolumeClaim of yours for the audit log, ReadWriteMany for several nodes; empty for no log.
  auditClaim: ""
  # As in docs/guides/guardrails.md. A change reaches the routers without a restart. Quote `off` and the version.
  guardrails: {}
  # Any setting of docs/configuration.md; wins over the chart's.
  config: {}

autoscaler:
  # Of its pods.
  nodeSelector: {}
  # Of its pods.
  tolerations: []
  # Of its pods.
  affinity: {}
  # Of its pods; one without a labelSelector gets theirs.
  topologySpreadConstraints: []
  # Of its pods.
  priorityClassName: ""
  # Of which one acts. They run if a pool's scaling.owner is `autoscaler`.
  replicas: 2
  # Of its container.
  resources: {"requests": {"cpu": "100m", "memory": "256Mi"}, "limits": {"memory": "256Mi"}}
  # Its `profile` and `goals`, as `paceline simulate --values` writes them.
  config: {}

# Where routers find workers.
registry: "kubernetes"

# With cluster-token, metrics-token, api-keys.yaml, api-key (one of them, for `helm test`) and, for a trial's Redis,
# redis-password. By default one is made; where Helm can't look it up again, as under Argo CD, give one.
existingSecret: ""

tls:
  # Mutual TLS between the services. With `none` they know each other by the cluster's token alone.
  mode: "none"
  # With `certManager`; by default an authority of this release's own.
  issuerRef: {}
  # Secrets are PREFIX-router, -verifier and -draft, each with tls.crt, tls.key and ca.crt; by default NAME-tls.
  secretPrefix: ""

redis:
  # `trial` is one pod that keeps nothing on disk.
  mode: "none"
  # With `external`: a Secret whose key `url` is redis:// or rediss://, with user and password.
  urlSecret: ""
  # With `trial`.
  image: "valkey/valkey:8.1.3"
  # That it keeps.
  memoryMib: 1024

blobs:
  # Of a volume for each verifier pool's computed prefixes; 0 for none.
  gib: 0
  # By default the cluster's.
  storageClass: ""
  # One ReadWriteMany claim for the pool, which outlives pods; else one that goes with each pod.
  shared: false

jaeger:
  # One pod that keeps traces in memory, for trials.
  enabled: false
  # Of that pod.
  image: "jaegertracing/jaeger:2.20.0"

ingress:
  # Of an Ingress to the HTTP door; empty for none.
  host: ""
  # By default the cluster's.
  className: ""
  # For that host.
  tlsSecret: ""
  # Turn buffering off here, and allow long answers.
  annotations: {}

gateway:
  # Gateways of an HTTPRoute; empty for none.
  parentRefs: []
  # Of the HTTPRoute.
  hostnames: []
  # Of a GRPCRoute, other than those; empty for none.
  grpcHostnames: []
  # The Service of an endpoint picker, port 9002: the HTTPRoute then leads to an InferencePool of the routers.
  endpointPicker: ""

monitoring:
  # A ServiceMonitor, a PodMonitor and a PrometheusRule, and the dashboard as a ConfigMap.
  enabled: false
  # By which your Prometheus selects them.
  labels: {}
  # That KEDA asks.
  prometheusUrl: ""
  # Where traces go, if not to the trial's Jaeger.
  otlpEndpoint: ""

networkPolicy:
  # Workers are reached by routers, draft workers by verifiers too, Redis and Jaeger by this release.
  enabled: true
  # Peers that reach the routers; empty for all.
  clients: []
  # Peers that reach metrics.
  scrapers: [{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}}]
