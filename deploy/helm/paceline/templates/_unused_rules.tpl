{{/*
When values have no effect. Each template prints lines of "PATH PATH…: REASON", where a path covers all values below it.
tests/deploy/test_unused_values.py fails for a value that changes no object and has no rule.
*/}}

{{/* Takes the chart's context. */}}
{{- define "paceline.unused.releaseRules" -}}
{{- $values := .Values }}
{{- $owners := list $values.router.scaling.owner }}
{{- $draftOwners := list }}
{{- range include "paceline.pools" . | fromJsonArray }}
{{- $owners = append $owners .values.scaling.owner }}
{{- if eq .component "draft" }}{{ $draftOwners = append $draftOwners .values.scaling.owner }}{{ end }}
{{- end }}
{{- if not (has "autoscaler" $owners) }}
autoscaler: no pool's scaling.owner is autoscaler
{{- else if not (has "autoscaler" $draftOwners) }}
autoscaler.config.goals.drafts.min autoscaler.config.goals.drafts.max: no draft pool's scaling.owner is autoscaler
{{- end }}
{{- if not (has "keda" $owners) }}
monitoring.prometheusUrl: no scaling.owner is keda
{{- end }}
{{- if not $values.monitoring.enabled }}
monitoring.labels: monitoring.enabled is false
{{- end }}
{{- if not ($values.learn).enabled }}
learn: learn.enabled is false
{{- else if $values.learn.claim }}
learn.storageClass: learn.claim names an existing claim
{{- if $values.learn.config.max_bytes }}
learn.gib: learn.claim and learn.config.max_bytes are set
{{- end }}
{{- end }}
{{- if ne $values.tls.mode "certManager" }}
tls.issuerRef: tls.mode is not certManager
{{- end }}
{{- if eq $values.tls.mode "none" }}
tls.secretPrefix: tls.mode is none
{{- end }}
{{- if ne $values.redis.mode "external" }}
redis.urlSecret: redis.mode is not external
{{- end }}
{{- $stateMode := include "paceline.state.mode" . }}
{{- $scheduling := list "nodeSelector" "tolerations" "affinity" "topologySpreadConstraints" "priorityClassName" }}
{{- if not (include "paceline.cache.isBundled" .) }}
redis.memoryMib redis.{{ join " redis." $scheduling }}: redis.mode is not bundled
{{- if ne $stateMode "bundled" }}
redis.image: neither redis.mode nor state.mode is bundled
{{- end }}
{{- end }}
{{- if ne $stateMode "external" }}
state.urlSecret: state.mode is not external
{{- else if hasKey ($values.router.config | default dict) "state_redis" }}
state.urlSecret: router.config.state_redis overrides it
{{- end }}
{{- if ne $stateMode "bundled" }}
state.memoryMib state.gib state.storageClass state.disruptions state.{{ join " state." $scheduling }}: state.mode is not bundled
{{- end }}
{{- if not $values.blobs.gib }}
blobs: blobs.gib is 0
{{- end }}
{{- if not $values.jaeger.enabled }}
jaeger: jaeger.enabled is false
{{- else if $values.monitoring.otlpEndpoint }}
jaeger.enabled: traces go to monitoring.otlpEndpoint instead
{{- end }}
{{- if not ($values.ingress).host }}
ingress: ingress.host is empty
{{- end }}
{{- if not $values.networkPolicy.enabled }}
networkPolicy.clients networkPolicy.scrapers: networkPolicy.enabled is false
{{- end }}
{{- range $name := list "router" "autoscaler" "learn" "redis" "state" }}
{{- include "paceline.unused.unknownFields" (list (printf "%s." $name) (get $values $name | default dict)) }}
{{- end }}
{{- include "paceline.unused.routerRules" . }}
{{- end }}

{{/* Takes the chart's context. */}}
{{- define "paceline.unused.routerRules" -}}
{{- $router := .Values.router }}
{{- if eq $router.mode "rayservice" }}
router.scaling.replicas router.scaling.sessions router.strategy router.startupSeconds: router.mode is rayservice
{{- if ($router.ray).redisAddress }}
router.ray.protectHead: router.ray.redisAddress is set
{{- else }}
router.ray.redisSecret: router.ray.redisAddress is empty
{{- end }}
{{- else }}
router.ray: router.mode is not rayservice
{{- include "paceline.unused.deploymentRules" (list "router." $router) }}
{{- end }}
{{- if not $router.tlsSecret }}
router.tlsServerName: router.tlsSecret is empty
{{- end }}
{{- if not $router.auditClaim }}
router.auditAccessMode: router.auditClaim is empty
{{- else if eq (include "paceline.audit.accessMode" (dict "root" . "values" $router)) "ReadWriteOncePod" }}
router.strategy: an audit claim is ReadWriteOncePod
{{- end }}
{{- range $name := list "guardrails" "routes" }}
{{- if hasKey ($router.config | default dict) (printf "%s_file" $name) }}
router.{{ $name }}: router.config.{{ $name }}_file overrides it
{{- end }}
{{- end }}
{{- end }}

{{/* For routers and workers alike. Takes a list of a prefix for the paths, and the unit's values. */}}
{{- define "paceline.unused.deploymentRules" -}}
{{- $at := first . }}
{{- $owner := (last .).scaling.owner }}
{{- if eq $owner "fixed" }}
{{ $at }}scaling.min {{ $at }}scaling.max: scaling.owner is fixed, so scaling.replicas applies
{{- else }}
{{ $at }}scaling.replicas: scaling.owner is {{ $owner }}, so scaling.min and scaling.max apply
{{- end }}
{{- if not (has $owner (list "hpa" "keda")) }}
{{ $at }}scaling.sessions: scaling.owner is neither hpa nor keda
{{- end }}
{{- if eq (last .).strategy.type "Recreate" }}
{{ $at }}strategy.rollingUpdate: strategy.type is Recreate
{{- end }}
{{- end }}

{{/* Fields of Kubernetes objects that the API server drops. Takes a list of a prefix for the paths, and the unit's values. */}}
{{- define "paceline.unused.unknownFields" -}}
{{- $at := first . }}
{{- $values := last . }}
{{- range $key, $_ := omit ($values.resources | default dict) "requests" "limits" "claims" }}
{{ $at }}resources.{{ $key }}: it belongs in resources.requests or resources.limits
{{- end }}
{{- range $key, $_ := omit ($values.strategy | default dict) "type" "rollingUpdate" }}
{{ $at }}strategy.{{ $key }}: a strategy has only type and rollingUpdate
{{- end }}
{{- range $key, $_ := omit (($values.strategy).rollingUpdate | default dict) "maxSurge" "maxUnavailable" }}
{{ $at }}strategy.rollingUpdate.{{ $key }}: rollingUpdate has only maxSurge and maxUnavailable
{{- end }}
{{- range $key, $_ := omit ($values.affinity | default dict) "nodeAffinity" "podAffinity" "podAntiAffinity" }}
{{ $at }}affinity.{{ $key }}: an affinity has only nodeAffinity, podAffinity and podAntiAffinity
{{- end }}
{{- end }}

{{/* Takes a worker pool's unit, as do the following templates. Their paths are within the pool. */}}
{{- define "paceline.unused.poolRules" -}}
{{- $values := .values }}
{{- $asked := mergeOverwrite (deepCopy .root.Values.pool) (deepCopy .given) }}
{{- include "paceline.unused.deploymentRules" (list "" $values) }}
{{- include "paceline.unused.unknownFields" (list "" $values) }}
{{- if ne (toJson $asked.strategy) (toJson $values.strategy) }}
strategy: models.claim is ReadWriteOncePod
{{- end }}
{{- if and $asked.device (not $values.device) }}
device resources.requests.{{ $asked.device }} resources.limits.{{ $asked.device }}: {{ .field }} names no draft model or drafter
{{- end }}
{{- if and $asked.runtimeClassName (not $values.runtimeClassName) }}
runtimeClassName: {{ .field }} gets no GPU
{{- end }}
{{- if not (or $values.device ($values.config.engine).device ($values.config.hidden).device) }}
resources.requests.nvidia.com/gpu resources.limits.nvidia.com/gpu: device is empty, so the pool runs on CPUs
{{- end }}
{{- if not $asked.models.claim }}
models.accessMode: models.claim is empty
{{- else if not $values.models.claim }}
models.claim models.accessMode: {{ .field }} reads no model
{{- end }}
{{- if not $values.models.fetch }}
models.tokenSecret: models.fetch is false
{{- end }}
{{- include "paceline.unused.drafterRules" . }}
{{- if not .vllm }}
config.engine.vllm: the pool does not run vLLM
{{- else if eq .component "verifier" }}
config.engine.deterministic config.engine.kv_max_bytes config.engine.numerics config.engine.row_tile: the pool runs vLLM
config.step_tokens config.target_itl_ms: the pool runs vLLM
{{- end }}
{{- end }}

{{- define "paceline.unused.drafterRules" -}}
{{- $values := .values }}
{{- $draftModel := $values.draftModel | default "none" }}
{{- $isMtp := eq $values.drafter.kind "mtp" }}
{{- if not (or $isMtp $values.drafter.checkpoint) }}
drafter.kind: drafter.checkpoint is empty
{{- end }}
{{- if and (eq $draftModel "auto") (or $isMtp (include "paceline.auto.hasDrafter" .)) }}
draftModel: the pool names a drafter
{{- end }}
{{- if and (not $values.drafter.checkpoint) (regexMatch "^fake(:|$)|@layers=" .target) }}
drafter.kind {{ eq $draftModel "auto" | ternary "draftModel" "" }}: a fake or cut model gets no automatic drafter
{{- end }}
{{- if eq .component "verifier" }}
{{- if not (has $draftModel (list "none" "auto")) }}
draftModel: only a draft pool runs a draft model
{{- end }}
{{- if not (or $isMtp (.root.Values.learn).enabled) }}
drafter.kind: only a draft pool runs a drafter
{{- end }}
{{- else if not (or $values.drafter.checkpoint (and .target (eq .target (toString $values.model)))) }}
model: a draft pool's model must be one that verifiers serve; a model to draft with goes in draftModel
{{- end }}
{{- end }}

{{/* Values that lose to a service's own setting. */}}
{{- define "paceline.unused.configOverrides" -}}
{{- $values := .values }}
{{- $checkpoint := $values.drafter.checkpoint }}
{{- if and (eq .component "verifier") (ne .target (toString $values.model)) }}
model: {{ .field }}.config.engine.model overrides it
{{- end }}
{{- if and (hasKey $values.config "projectors") (not (has $checkpoint $values.config.projectors)) }}
drafter.checkpoint: {{ .field }}.config.projectors overrides it
{{- end }}
{{- if ne $checkpoint (($values.config.hidden).checkpoint | default $checkpoint) }}
drafter.checkpoint: {{ .field }}.config.hidden.checkpoint overrides it
{{- end }}
{{- if eq $values.scaling.owner "autoscaler" }}
{{- $limits := dig "goals" (printf "%ss" .component) dict (.root.Values.autoscaler.config | default dict) }}
{{- range $key, $limit := pick $limits "min" "max" }}
{{- if ne (int $limit) (get $values.scaling $key | int) }}
scaling.{{ $key }}: autoscaler.config.goals.{{ $.component }}s.{{ $key }} overrides it with {{ $limit }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* Values of `pool` that lose to a pool's own. */}}
{{- define "paceline.unused.ownOverrides" -}}
{{- $shared := include "paceline.leaves" .root.Values.pool | fromJson }}
{{- range $path, $value := include "paceline.leaves" .given | fromJson }}
{{- if or (kindIs "invalid" $value) (and (hasKey $shared $path) (not (deepEqual $value (get $shared $path)))) }}
{{ $path }}: {{ $.field }}.{{ $path }} overrides it
{{- end }}
{{- end }}
{{- end }}
