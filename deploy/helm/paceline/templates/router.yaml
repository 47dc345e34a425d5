{{- define "paceline.router.config" -}}
{{ include "paceline.config" . }}
http_host: "::"  # IPv4 and IPv6, including loopback, through which `kubectl port-forward` connects
http_port: 8000
grpc_host: "::"
grpc_port: 9000
api_keys_file: /etc/paceline/secrets/api-keys.yaml
start_timeout_s: 86400  # answer 503 until a verifier is up, since restarting would not help
{{- if eq .root.Values.registry "kubernetes" }}
registry: {selector: {{ include "paceline.components" (list .root "verifier,draft") | quote }}}
{{- end }}
{{- if ne .root.Values.redis.mode "none" }}
affinity_redis: ${REDIS_URL}
{{- end }}
{{- if ne (include "paceline.state.mode" .root) "none" }}
state_redis: ${STATE_REDIS_URL}
{{- end }}
{{- if .values.auditClaim }}
audit: {folder: /audit/log, anchors: {{ empty .values.auditAnchorsClaim | ternary "/audit/anchors" "/anchors/heads" }}}
{{- end }}
{{- if .values.guardrails }}
guardrails_file: /etc/paceline/config/guardrails.yaml
guardrails_state_folder: /tmp/guardrails  # outlives a container restart; a new pod reads the state from Redis
{{- end }}
{{- if .values.routes }}
routes_file: /etc/paceline/config/routes.yaml
routes_state_folder: /tmp/routes  # outlives a container restart; a new pod reads the last valid routes from Redis
{{- end }}
{{- with include "paceline.learn.plan" .root | fromJson }}
learn_folder: {{ quote .config.folder }}
{{- end }}
budget_state_folder: /tmp/budgets  # outlives a container restart; a new pod reads the usage from Redis
{{- range include "paceline.pools" .root | fromJsonArray }}
{{- if and (eq .component "verifier") (eq .values.scaling.owner "autoscaler") }}
autoscaler_url: http://{{ include "paceline.name" $.root }}-autoscaler:9001
{{- range $goal, $default := dict "ttft_ms" 2000 "itl_ms" 75 }}
{{- if not (hasKey $.values.config (printf "target_%s" $goal)) }}
target_{{ $goal }}: {{ dig "goals" $goal $default $.root.Values.autoscaler.config }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- if .values.previousClusterToken }}
previous_cluster_token_file: /etc/paceline/secrets/previous-cluster-token
{{- end }}
{{- if .values.tlsSecret }}
ingress_tls: {cert_file: /etc/paceline/ingress/tls.crt, key_file: /etc/paceline/ingress/tls.key}
{{- end }}
{{- end }}

{{/*
The routers' values as JSON, with a preference for different nodes and zones unless they state their own. Takes their unit.
The scheduler ignores both spread constraints on a node without a zone label, hence the anti-affinity.
*/}}
{{- define "paceline.router.spread" -}}
{{- $values := include "paceline.audit.colocated" . | fromJson -}}
{{- if not (or $values.topologySpreadConstraints ($values.affinity).podAntiAffinity (eq .accessMode "ReadWriteOnce")) -}}
  {{- $constraints := list -}}
  {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" -}}
    {{- $constraint := dict "topologyKey" . "maxSkew" 1 "whenUnsatisfiable" "ScheduleAnyway" "matchLabelKeys" (list "pod-template-hash") -}}
    {{- $constraints = append $constraints $constraint -}}
  {{- end -}}
  {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "paceline.selector" . | fromYaml)) -}}
  {{- $apart := dict "preferredDuringSchedulingIgnoredDuringExecution" (list (dict "weight" 100 "podAffinityTerm" $term)) -}}
  {{- $_ := mergeOverwrite $values (dict "topologySpreadConstraints" $constraints "affinity" (dict "podAntiAffinity" $apart)) -}}
{{- end -}}
{{ toJson $values }}
{{- end }}

{{/* A router's pod spec. Ends inside the container, so that the caller can append fields. */}}
{{- define "paceline.router.pod" -}}
{{- $grace := include "paceline.grace" . -}}
{{- range include "paceline.pools" .root | fromJsonArray }}{{ $grace = max $grace (include "paceline.grace" .) }}{{ end -}}
{{ include "paceline.pod" (dict "root" .root "component" .component "values" (include "paceline.router.spread" . | fromJson)) }}
serviceAccountName: {{ .name }}
terminationGracePeriodSeconds: {{ $grace }}  # never less than a worker's
volumes:
  - {name: shm, emptyDir: {medium: Memory, sizeLimit: 256Mi}}
  {{- with .values.auditClaim }}
  - {name: audit, persistentVolumeClaim: {claimName: {{ . }}}}
  {{- end }}
  {{- with .values.auditAnchorsClaim }}
  - {name: anchors, persistentVolumeClaim: {claimName: {{ . }}}}
  {{- end }}
  {{- with .values.tlsSecret }}
  - {name: ingress, secret: {secretName: {{ . }}, defaultMode: 288}}
  {{- end }}
  {{- include "paceline.volumes" . | nindent 2 }}
{{- with .values.waitForWorkersSeconds }}
initContainers:
  - name: wait-for-workers
    command: [python, -m, paceline.discovery.rollout, --timeout, {{ int . | quote }}, --pod, $(POD_NAME),
      --selector, {{ include "paceline.components" (list $.root "verifier") | quote }},
      --routers, {{ include "paceline.components" (list $.root "router") | quote }}]
    env:
      - name: POD_NAME
        valueFrom: {fieldRef: {fieldPath: metadata.name}}
    resources: {{ toJson $.values.resources }}
    {{- include "paceline.container" $ | nindent 4 }}
{{- end }}
containers:
  - name: router
    {{- include "paceline.container" . | nindent 4 }}
    resources: {{ toJson .values.resources }}
    ports:
      - {name: http, containerPort: 8000}
      - {name: grpc, containerPort: 9000}
      - {name: health, containerPort: 9002}
    env:
      {{- /* Not in the ConfigMap, where an unknown key would keep the pods of an older image from restarting. */}}
      - {name: PACELINE_BUDGET_NAMESPACE, value: {{ dig "registry" "name" (printf "%s.%s" .root.Release.Namespace .root.Release.Name) .config | quote }}}
      - {name: PACELINE_PEERS_HOST, value: {{ .name }}-peers}
      - name: PACELINE_API_KEY  # for `paceline status` in this pod
        valueFrom: {secretKeyRef: {name: {{ include "paceline.secret" .root }}, key: api-key, optional: true}}
      {{- if eq .values.mode "rayservice" }}
      # Otherwise Ray kills the node 30 s after SIGTERM, even if its router is still draining.
      - {name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: {{ add .values.drainSeconds 10 | quote }}}
      {{- end }}
      {{- include "paceline.state.env" .root | trim | nindent 6 }}
      {{- include "paceline.env" . | nindent 6 }}
    volumeMounts:
      - {name: shm, mountPath: /dev/shm}
      {{- if .values.auditClaim }}
      - {name: audit, mountPath: /audit}
      {{- end }}
      {{- if .values.auditAnchorsClaim }}
      - {name: anchors, mountPath: /anchors}
      {{- end }}
      {{- if .values.tlsSecret }}
      - {name: ingress, mountPath: /etc/paceline/ingress, readOnly: true}
      {{- end }}
      {{- include "paceline.mounts" . | nindent 6 }}
{{- end }}

{{- define "paceline.router.rules" -}}
{{- if or (eq .Values.registry "kubernetes") .Values.router.waitForWorkersSeconds }}
- {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
{{- end }}
{{- if .Values.router.waitForWorkersSeconds }}
- {apiGroups: [apps], resources: [deployments], verbs: [list]}
{{- end }}
{{- end }}

{{- with dict "root" $ "name" (printf "%s-router" (include "paceline.name" $)) "component" "router" "field" "router" "values" (deepCopy .Values.router) }}
{{- include "paceline.resources.check" (list "router" .values.resources) }}
{{- include "paceline.guardrails.check" .values.guardrails }}
{{- if and .values.routes (not .values.routes.version) }}
{{- fail "router.routes.version: expected a label for the routes, which responses and audit records will name" }}
{{- end }}
{{- /* Helm turns a blank into null, which the router would take for a deliberate "no condition". */}}
{{- range $alias, $route := (.values.routes).routes }}
{{- range $index, $rule := $route.rules }}
{{- range $field, $value := $rule }}
{{- if kindIs "invalid" $value }}
{{- fail (printf "router.routes.routes.%s.rules.%d.%s: expected a value, or the field left out" $alias $index $field) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- $_ := set . "metric" "paceline_requests_running" }}
{{- $_ = set . "accessMode" (include "paceline.audit.accessMode" .) }}
{{- if eq .accessMode "ReadWriteOncePod" }}
{{- /* A surge pod could not mount the claim until the old pod, which waits for it, is gone. */}}
{{- $_ = set .values "strategy" (dict "type" "RollingUpdate" "rollingUpdate" (dict "maxSurge" 0 "maxUnavailable" 1)) }}
{{- end }}
{{- if ($.Values.learn).enabled }}{{ include "paceline.learn.mount" . }}{{ end }}
{{- $_ = set . "rules" (include "paceline.router.rules" $ | fromYamlArray) }}
{{- $_ = set . "config" (mergeOverwrite (include "paceline.router.config" . | fromYaml) .values.config) }}
{{- include "paceline.state.check" . }}
{{- if eq .values.mode "deployment" }}
{{ include "paceline.deployment" . }}
    spec:
      {{- include "paceline.router.pod" . | nindent 6 }}
          command: [python, -m, paceline.router, --config, /etc/paceline/config/config.yaml]
          {{- include "paceline.probes" . | nindent 10 }}
{{- else }}
{{- $scaling := .values.scaling }}
{{- if or (ne $scaling.owner "fixed") (not $scaling.min) }}
{{- fail "router.scaling: expected no other owner, and a min of 1 or more: Ray Serve scales a RayService by its replicas' metrics" }}
{{- end }}
apiVersion: ray.io/v1
kind: RayService
{{ include "paceline.metadata" . }}
spec:
  excludeHeadPodFromServeSvc: true
  serveConfigV2: |
    proxy_location: Disabled
    applications:
      - name: paceline
        import_path: paceline.router.serve.application:app
        route_prefix: null
        autoscaling_policy: {policy_function: "paceline.router.serve.application:policy"}
        deployments:
          - name: router
            autoscaling_config: {min_replicas: {{ $scaling.min }}, max_replicas: {{ $scaling.max }}}
            graceful_shutdown_timeout_s: {{ add .values.drainSeconds 5 }}
            user_config: {{- toYaml .config | nindent 14 }}
  rayClusterConfig:
    rayVersion: 2.61.0
    authOptions: {mode: token}
    {{- with .values.ray.redisAddress }}
    gcsFaultToleranceOptions:
      redisAddress: {{ quote . }}
      {{- with $.Values.router.ray.redisSecret }}
      redisPassword:
        valueFrom: {secretKeyRef: {name: {{ quote . }}, key: password}}
      {{- end }}
    {{- end }}
    enableInTreeAutoscaling: true
    autoscalerOptions: {{- include "paceline.confined" . | nindent 6 }}
    headGroupSpec:
      rayStartParams: {num-cpus: "0", object-store-memory: "100000000"}
      template:
        metadata:
          labels: {{- include "paceline.selector" (dict "root" $ "component" "ray-head") | nindent 12 }}
        spec:
          {{- include "paceline.pod" . | nindent 10 }}
          volumes:
            - {name: tmp, emptyDir: {}}
          containers:
            - name: head
              {{- include "paceline.container" . | nindent 14 }}
              {{- $resources := .values.ray.headResources }}
              {{- include "paceline.resources.check" (list "router.ray.headResources" $resources) }}
              resources: {{ toJson $resources }}
              env:
                - {name: HOME, value: /tmp}
              volumeMounts:
                - {name: tmp, mountPath: /tmp}
    workerGroupSpecs:
      - groupName: routers
        minReplicas: {{ $scaling.min }}
        maxReplicas: {{ $scaling.max }}
        rayStartParams: {num-cpus: "1", object-store-memory: "100000000"}
        template:
          metadata:
            labels: {{- include "paceline.selector" . | nindent 14 }}
            annotations: {{ toJson .values.podAnnotations }}
          spec:
            {{- include "paceline.router.pod" . | nindent 12 }}
                {{- /* KubeRay sets the liveness probe, because a Ray node without a replica is still healthy. */}}
                {{- include "paceline.readiness" . | nindent 16 }}
{{- if and .values.ray.protectHead (not .values.ray.redisAddress) }}
{{- $head := dict "root" $ "name" (printf "%s-ray-head" (include "paceline.name" $)) "component" "ray-head" }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget  # without GCS fault tolerance, a new head terminates every router
{{ include "paceline.metadata" $head }}
spec:
  minAvailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "paceline.selector" $head | nindent 6 }}
{{- end }}
{{- end }}
---
apiVersion: v1
kind: Service
{{ include "paceline.metadata" . }}
spec:
  type: {{ .values.serviceType }}
  selector: {{- include "paceline.selector" . | nindent 4 }}
  ports:
    - {name: http, port: 8000, targetPort: http, appProtocol: {{ empty .values.tlsSecret | ternary "http" "https" }}}
    - {name: grpc, port: 9000, targetPort: grpc, appProtocol: {{ empty .values.tlsSecret | ternary "kubernetes.io/h2c" "https" }}}
---
apiVersion: v1
kind: Service  # a router without a verifier is ready only if none of these has one either
{{ include "paceline.metadata" (dict "root" $ "name" (printf "%s-peers" .name) "component" "router-peers") }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "paceline.selector" . | nindent 4 }}
---
{{ include "paceline.account" . }}
---
{{ include "paceline.supportingObjects" . }}
{{- end }}
