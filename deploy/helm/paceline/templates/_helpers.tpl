{{/*
Most of these templates take a *unit*, a dict that describes a group of identical pods:
  root       the chart's context
  name       the name of its Kubernetes objects
  component  router, verifier, draft, …
  field      the path of its values, for messages
  pool       the worker pool's name; empty for other components
  values     its values, merged over the defaults
  vllm       whether its workers run vLLM
  devices    how many of `values.device` each pod of a worker pool gets
*/}}

{{- define "paceline.name" -}}
{{- $name := ternary .Release.Name (printf "%s-paceline" .Release.Name) (contains "paceline" .Release.Name) -}}
{{- /* A Service name, including component and pool, is limited to 63 characters. */ -}}
{{- ternary $name (printf "%s-%s" (trunc 28 $name) (sha256sum $name | trunc 8)) (le (len $name) 37) -}}
{{- end }}

{{- define "paceline.secret" -}}
{{ .Values.existingSecret | default (include "paceline.name" .) }}
{{- end }}

{{- define "paceline.tlsPrefix" -}}
{{ .Values.tls.secretPrefix | default (printf "%s-tls" (include "paceline.name" .)) }}
{{- end }}

{{- define "paceline.serverName" -}}
{{ .Values.router.tlsServerName | default (printf "%s-router" (include "paceline.name" .)) }}
{{- end }}

{{/*
Keeps pods on the node of those with some labels. Takes a list of their values, which it changes, and the labels. The
scheduler does not consider where a ReadWriteOnce volume is attached, and a pod elsewhere would wait for it indefinitely.
*/}}
{{- define "paceline.colocate" -}}
{{- $key := "requiredDuringSchedulingIgnoredDuringExecution" -}}
{{- $term := dict "labelSelector" (dict "matchLabels" (last .)) "topologyKey" "kubernetes.io/hostname" -}}
{{- $terms := append (dig "affinity" "podAffinity" $key list (first .)) $term -}}
{{- $_ := mergeOverwrite (first .) (dict "affinity" (dict "podAffinity" (dict $key $terms))) -}}
{{- end }}

{{/* A label selector in text form. Takes a list of the chart's context and comma-separated components. */}}
{{- define "paceline.components" -}}
app.kubernetes.io/part-of=paceline,app.kubernetes.io/instance={{ (first .).Release.Name }},app.kubernetes.io/component in ({{ last . }})
{{- end }}

{{/* Omits app.kubernetes.io/name, which KubeRay overrides. Without a component, selects the whole release. */}}
{{- define "paceline.selector" -}}
app.kubernetes.io/part-of: paceline
app.kubernetes.io/instance: {{ .root.Release.Name | quote }}
{{- with .component }}
app.kubernetes.io/component: {{ . }}
{{- end }}
{{- with .pool }}
paceline/pool: {{ quote . }}
{{- end }}
{{- end }}

{{/* Ends inside `labels`, so that the caller can append more. */}}
{{- define "paceline.metadata" -}}
metadata:
  name: {{ .name | default (include "paceline.name" .root) }}
  namespace: {{ .root.Release.Namespace | quote }}
  labels:
    app.kubernetes.io/name: paceline
    app.kubernetes.io/version: {{ .root.Chart.AppVersion | quote }}
    app.kubernetes.io/managed-by: {{ .root.Release.Service }}
    {{- include "paceline.selector" . | nindent 4 }}
{{- end }}

{{/* Fields common to all pods: the `restricted` Pod Security Standard and scheduling constraints. */}}
{{- define "paceline.pod" -}}
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with .root.Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- range $key, $value := pick .values "nodeSelector" "tolerations" "affinity" "priorityClassName" "runtimeClassName" }}
{{- with $value }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- with .values.topologySpreadConstraints }}
topologySpreadConstraints:
  {{- range . }}
  {{- $own := dict "matchLabels" (include "paceline.selector" $ | fromYaml) }}
  - {{ set (deepCopy .) "labelSelector" (.labelSelector | default $own) | toJson }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "paceline.confined" -}}
imagePullPolicy: {{ .root.Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* A Paceline container. Everything except the workers runs the router image, and all vLLM pools share one. */}}
{{- define "paceline.container" -}}
{{- $image := .root.Values.image -}}
{{- $variant := empty .vllm | ternary (empty .values.device | ternary "" "-cuda") "-vllm" -}}
{{- /* A number from a values file is a float, which would print with an exponent. */ -}}
{{- $tag := typeOf $image.tag | regexMatch "int|float|Number" | ternary (int64 $image.tag | toString) $image.tag -}}
{{- $tag = printf "%s%s" ($tag | default .root.Chart.AppVersion) $variant -}}
{{- $digest := empty .pool | ternary .root.Values.router.digest .values.digest -}}
image: {{ $image.repository }}/{{ empty .pool | ternary "router" (empty .vllm | ternary .component "verifier") }}:{{ $tag }}{{ with $digest }}@{{ . }}{{ end }}
{{ include "paceline.confined" . }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{/*
Kills a container within 30 s of freezing, but none that answers once in 20 s. A frozen process cannot drain.
A router gets 100 s: readiness already diverts new clients, and killing one that is only starved of CPU ends its streams.
*/}}
{{- define "paceline.livenessTiming" -}}
periodSeconds: 5, failureThreshold: {{ eq (toString .component) "router" | ternary 20 4 }}, terminationGracePeriodSeconds: 2
{{- end }}

{{/* Liveness tolerates several failures; readiness fails at the first. A worker's health port opens once its model is loaded. */}}
{{- define "paceline.probes" -}}
startupProbe:
  grpc: {port: 9002, service: liveness}
  periodSeconds: 2
  timeoutSeconds: 5
  failureThreshold: {{ div (include "paceline.startupSeconds" .) 2 }}
livenessProbe: {grpc: {port: 9002, service: liveness}, timeoutSeconds: 5, {{ include "paceline.livenessTiming" . }}}
{{ include "paceline.readiness" . }}
{{- end }}

{{/* A router's `readiness` holds without a verifier, so that clients get 503 instead of a refused connection. */}}
{{- define "paceline.readiness" -}}
readinessProbe:
  grpc: {port: 9002{{ if eq .component "router" }}, service: readiness{{ end }}}
  periodSeconds: 1
  timeoutSeconds: 5
  failureThreshold: 1
lifecycle:
  preStop:
    sleep: {seconds: {{ .values.preStopSeconds }}}
{{- end }}

{{- define "paceline.grace" -}}
{{ add .values.preStopSeconds .values.drainSeconds 15 }}
{{- end }}

{{- define "paceline.podEnv" -}}
- {name: HOME, value: /tmp}  # vLLM, Triton, torch and CUDA cache compiled code here; the root filesystem is read-only
- name: POD_IP
  valueFrom: {fieldRef: {fieldPath: status.podIP}}
{{- end }}

{{/* The environment, configuration and volumes common to routers and workers. */}}
{{- define "paceline.env" -}}
{{ include "paceline.podEnv" . }}
{{- include "paceline.cache.env" (list .root "cache") }}
{{- with .values.env }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{- define "paceline.config" -}}
{{- $all := .root.Values -}}
cluster_token_file: /etc/paceline/secrets/cluster-token
metrics_token_file: /etc/paceline/secrets/metrics-token
health_port: 9002
drain_timeout_s: {{ .values.drainSeconds }}
{{- if ne $all.tls.mode "none" }}
tls: {cert_file: /etc/paceline/tls/tls.crt, key_file: /etc/paceline/tls/tls.key, ca_file: /etc/paceline/tls/ca.crt}
{{- end }}
{{- if eq $all.registry "redis" }}
{{- if eq $all.redis.mode "none" }}{{ fail "redis.mode: expected bundled or external, as registry is redis; got none" }}{{ end }}
registry: {redis: "${REDIS_URL}", name: "{{ .root.Release.Namespace }}.{{ .root.Release.Name }}"}
{{- end }}
{{ include "paceline.telemetry" . }}
{{- end }}

{{- define "paceline.telemetry" -}}
{{- $all := .root.Values -}}
{{- $endpoint := $all.monitoring.otlpEndpoint -}}
{{- $jaegerUrl := $all.monitoring.jaegerUrl -}}
{{- if and $all.jaeger.enabled (not $endpoint) -}}
{{- $endpoint = printf "http://%s-jaeger:4317" (include "paceline.name" .root) -}}
{{- $jaegerUrl = $jaegerUrl | default "http://localhost:16686" -}}
{{- end -}}
{{- $telemetry := dict -}}
{{- with $endpoint }}{{ $_ := set $telemetry "otlp_endpoint" . }}{{ end -}}
{{- if and $jaegerUrl (eq .component "router") }}{{ $_ := set $telemetry "jaeger_url" $jaegerUrl }}{{ end -}}
{{- with $telemetry }}
telemetry: {{ toJson . }}
{{- end }}
{{- end }}

{{/* Mounts whole folders, because a subPath mount does not receive renewed certificates and keys. */}}
{{- define "paceline.mounts" -}}
- {name: tmp, mountPath: /tmp}
- {name: config, mountPath: /etc/paceline/config, readOnly: true}
- {name: secrets, mountPath: /etc/paceline/secrets, readOnly: true}
{{- if ne .root.Values.tls.mode "none" }}
- {name: tls, mountPath: /etc/paceline/tls, readOnly: true}
{{- end }}
{{- with .values.volumeMounts }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{- define "paceline.volumes" -}}
- {name: tmp, emptyDir: {}}
- {name: config, configMap: {name: {{ .name }}}}
- name: secrets
  secret:
    secretName: {{ include "paceline.secret" .root }}
    defaultMode: 288  # 0440
    items:
      - {key: cluster-token, path: cluster-token}
      - {key: metrics-token, path: metrics-token}
      {{- if eq .component "router" }}
      - {key: api-keys.yaml, path: api-keys.yaml}
      {{- if .values.previousClusterToken }}
      - {key: previous-cluster-token, path: previous-cluster-token}
      {{- end }}
      {{- end }}
{{- if ne .root.Values.tls.mode "none" }}
- {name: tls, secret: {secretName: {{ include "paceline.tlsPrefix" .root }}-{{ .component }}, defaultMode: 288}}
{{- end }}
{{- with .values.volumes }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/*
The `replicas` of a unit's Deployment, or nothing if the manifest should omit the field.

An autoscaled Deployment omits it where possible, so that a rollback does not restore an old count. But removing it from
a manifest resets the count to 1, so the live count is repeated until removal is safe. With server-side apply, that is
once another manager owns the field. With client-side apply, it never is.
*/}}
{{- define "paceline.replicas" -}}
{{- if eq .values.scaling.owner "fixed" -}}
{{ int .values.scaling.replicas }}
{{- else -}}
{{- with lookup "apps/v1" "Deployment" .root.Release.Namespace .name -}}
{{- $omit := hasKey (.metadata.annotations | default dict) "paceline/replicas-omitted" -}}
{{- range .metadata.managedFields -}}
{{- if and (eq .manager "helm") (eq .operation "Apply") (not (hasKey (dig "f:spec" dict .fieldsV1) "f:replicas")) -}}
{{- $omit = true -}}
{{- end -}}
{{- end -}}
{{- if not $omit }}{{ .spec.replicas }}{{ end -}}
{{- end -}}
{{- end -}}
{{- end }}

{{/* A Deployment up to the pod spec, for a unit with a `config`. */}}
{{- define "paceline.deployment" -}}
{{- include "paceline.rollout.check" . -}}
{{- $replicas := include "paceline.replicas" . -}}
apiVersion: apps/v1
kind: Deployment
{{ include "paceline.metadata" . }}
  {{- if not $replicas }}
  annotations: {paceline/replicas-omitted: "true"}
  {{- end }}
spec:
  {{- with $replicas }}
  replicas: {{ . }}
  {{- end }}
  strategy: {{ eq .values.strategy.type "Recreate" | ternary (pick .values.strategy "type") .values.strategy | toJson }}
  progressDeadlineSeconds: {{ add (include "paceline.startupSeconds" .) (.values.waitForWorkersSeconds | default 0) 600 }}
  selector:
    matchLabels: {{- include "paceline.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "paceline.selector" . | nindent 8 }}
      {{- $checksums := dict "checksum/config" (toYaml .config | sha256sum) }}
      {{- with .plan }}{{ $_ := set $checksums "checksum/plan" (toYaml . | sha256sum) }}{{ end }}
      annotations: {{ merge $checksums .values.podAnnotations | toJson }}
{{- end }}

{{/* The benchmarked targets. A worker refuses sessions beyond `max_sessions`, so its pool must grow before that. */}}
{{- define "paceline.defaultSessions" -}}
{{- if eq .component "router" -}}
64
{{- else -}}
{{- $reachable := div (mul (.config.max_sessions | default 256) 3) 4 | max 1 -}}
{{ eq .component "verifier" | ternary 20 320 | min $reachable }}
{{- end -}}
{{- end }}

{{- define "paceline.disruptionBudget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "paceline.metadata" . }}
spec:
  {{- if eq (.values.mode | default "") "rayservice" }}
  minAvailable: {{ sub .values.scaling.min .values.disruptions | max 0 }}  # a RayCluster has no scale subresource
  {{- else }}
  maxUnavailable: {{ .values.disruptions }}
  {{- end }}
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "paceline.selector" . | nindent 6 }}
{{- end }}

{{/* A unit's ConfigMap, PodDisruptionBudget, and HPA or KEDA ScaledObject, which scales on `metric`. */}}
{{- define "paceline.supportingObjects" -}}
{{- $scaling := .values.scaling -}}
{{- $sessions := $scaling.sessions | default (include "paceline.defaultSessions" .) -}}
apiVersion: v1
kind: ConfigMap
{{ include "paceline.metadata" . }}
data:
  config.yaml: | {{- toYaml .config | nindent 4 }}
  {{- with .plan }}
  plan.yaml: | {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with .values.guardrails }}
  guardrails.yaml: | {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with .values.routes }}
  routes.yaml: | {{- toYaml . | nindent 4 }}
  {{- end }}
---
{{ include "paceline.disruptionBudget" . }}
{{- include "paceline.scaling.check" . }}
{{- if eq $scaling.owner "hpa" }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
{{ include "paceline.metadata" . }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: {{ .name }}}
  minReplicas: {{ $scaling.min }}
  maxReplicas: {{ $scaling.max }}
  metrics:
    - type: Pods
      pods:
        metric: {name: {{ .metric }}}
        target: {type: AverageValue, averageValue: {{ quote $sessions }}}
{{- else if eq $scaling.owner "keda" }}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
{{ include "paceline.metadata" . }}
spec:
  scaleTargetRef: {name: {{ .name }}}
  minReplicaCount: {{ $scaling.min }}
  maxReplicaCount: {{ $scaling.max }}
  triggers:
    - type: prometheus
      metadata:
        serverAddress: {{ required "monitoring.prometheusUrl: expected the Prometheus URL that KEDA queries" .root.Values.monitoring.prometheusUrl }}
        query: sum({{ .metric }}{namespace="{{ .root.Release.Namespace }}",pod=~"{{ .name }}-[^-]+-[^-]+"})
        threshold: {{ quote $sessions }}
        ignoreNullValues: "false"  # keep the pool size when metrics are missing, instead of reading them as 0
{{- end }}
{{- end }}

{{/* A ServiceAccount with the unit's RBAC `rules` in this namespace. */}}
{{- define "paceline.account" -}}
apiVersion: v1
kind: ServiceAccount
{{ include "paceline.metadata" . }}
automountServiceAccountToken: {{ not (empty .rules) }}
{{- if .rules }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
{{ include "paceline.metadata" . }}
rules: {{- toYaml .rules | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
{{ include "paceline.metadata" . }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ .name }}}
subjects:
  - {kind: ServiceAccount, name: {{ .name }}, namespace: {{ .root.Release.Namespace | quote }}}
{{- end }}
{{- end }}
