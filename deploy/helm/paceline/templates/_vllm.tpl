{{/* Templates for a verifier pool whose config.engine.name is vllm. They take its unit. */}}

{{/* The number of GPUs of one pod, which is the number of ranks that vLLM's arguments ask for. */}}
{{- define "paceline.vllm.ranks" -}}
{{- $arguments := (.values.config.engine.vllm).args | default list | join " " -}}
{{- $ranks := 1 -}}
{{- /* vLLM's parser also accepts underscores and abbreviations, and the last occurrence wins. */ -}}
{{- range $flag := list `-tp|--tensor[-_]p[-_a-z]*` `-pcp|--prefill[-_]context[-_]p[-_a-z]*` -}}
{{- with regexFindAll (printf `(^| )(%s)[= ]\S*` $flag) $arguments -1 -}}
{{- $size := regexSplit "[= ]" (last .) -1 | last -}}
{{- if not (regexMatch "^[1-9][0-9]*$" $size) -}}
{{- fail (printf "verifiers.%s.config.engine.vllm.args: expected a number of GPUs; got %s" $.pool (last . | trim)) -}}
{{- end -}}
{{- $ranks = mul $ranks (atoi $size) -}}
{{- end -}}
{{- end -}}
{{ $ranks }}
{{- end }}

{{/* Not empty if vLLM's arguments ask for a head that drafts inside the verifier. */}}
{{- define "paceline.vllm.hasHead" -}}
{{ dig "engine" "vllm" "args" list .values.config | join " " | regexFind `(^| )(-sc\b|--speculative[-_]c|--spec[-_]m)` }}
{{- end }}

{{/* An estimate of the least memory that can start: 2 GiB for the verifier, 4 GiB for each rank, and the host memory tier.
Without a size, that tier takes what is left, and counts as 1 GiB. */}}
{{- define "paceline.vllm.minGib" -}}
{{- $given := (.values.config.cache).memory_bytes -}}
{{ divf (kindIs "invalid" $given | ternary 1073741824 $given) 1073741824 | ceil | add 2 (mul 4 .devices) }}
{{- end }}

{{/* That, 1 GiB for the buffers of the cache tiers, and 8 GiB per GPU for context features. */}}
{{- define "paceline.vllm.advisedGib" -}}
{{ include "paceline.vllm.minGib" . | add 1 (mul 8 .devices) }}
{{- end }}

{{/* Replaces the default memory, in which vLLM cannot start. */}}
{{- define "paceline.vllm.defaultMemory" -}}
{{- if and (include "paceline.resources.hasDefaultMemory" .) (eq (toString (.values.resources.requests).memory) "6Gi") -}}
{{- $memory := dict "memory" (printf "%sGi" (include "paceline.vllm.advisedGib" .)) -}}
{{- $_ := mergeOverwrite .values.resources (dict "requests" $memory "limits" $memory) -}}
{{- include "paceline.note" (list . (printf "gets %s of memory, since 6Gi is too little for vLLM." $memory.memory)) -}}
{{- end -}}
{{- end }}

{{/* A setting with which vLLM cannot start, if the pool has one. */}}
{{- define "paceline.vllm.refusedSetting" -}}
{{- $found := regexMatch "^fake(:|$)|@layers=" .target | ternary (printf "the model %s" .target) "" -}}
{{- range $key, $value := pick (.values.config.engine | default dict) "weights" "context_length" "kv_tokens" "kv_memory_fraction" -}}
{{- if $value }}{{ $found = printf "config.engine.%s" $key }}{{ end -}}
{{- end -}}
{{- if (.values.config.capture).folder }}{{ $found = "config.capture.folder" }}{{ end -}}
{{ $found }}
{{- end }}

{{/* A warning if context features may outgrow the memory limit. Their size depends on the model, so it is not an error. */}}
{{- define "paceline.vllm.featureWarning" -}}
{{- $limit := (.values.resources.limits).memory -}}
{{- $advisedGib := include "paceline.vllm.advisedGib" . | atoi -}}
{{- if and $limit (or .values.drafter.checkpoint .values.config.projectors .values.config.initial_projector) -}}
{{- if lt (include "paceline.quantity" $limit | float64) (mulf $advisedGib 1073741824) -}}
verifiers.{{ .pool }} keeps its drafter's context features in host memory, an estimated 8Gi per GPU once the KV cache is full.
Raise its resources.limits.memory from {{ $limit }} to {{ $advisedGib }}Gi.
{{- end -}}
{{- end -}}
{{- end }}

{{/* A hint if the memory limit leaves little for the host memory tier. The chart does not know the GPU's KV cache. */}}
{{- define "paceline.vllm.tierHint" -}}
{{- $limit := (.values.resources.limits).memory -}}
{{- if and $limit (kindIs "invalid" (.values.config.cache).memory_bytes) -}}
{{- if le (include "paceline.quantity" $limit | float64) (mulf (include "paceline.vllm.advisedGib" .) 1073741824) -}}
verifiers.{{ .pool }} caches prefixes in the host memory that its limit of {{ $limit }} leaves, which is probably less than its GPUs hold.
Add twice their KV cache to its memory, as `paceline plan` does.
{{- end -}}
{{- end -}}
{{- end }}

{{/* The seconds that any pod may take to start. A vLLM verifier also pins its host memory tier, at 512 MiB/s or more. */}}
{{- define "paceline.startupSeconds" -}}
{{- $pinning := 0 -}}
{{- if and .vllm (eq (toString .component) "verifier") -}}
{{- $pinning = div ((.values.resources.limits).memory | default "512Gi" | include "paceline.mib") 512 -}}
{{- end -}}
{{ add .values.startupSeconds $pinning }}
{{- end }}

{{/* Variables that keep compiled code on the models' claim, so that only the first pod compiles. The pool's `env` wins. */}}
{{- define "paceline.vllm.cacheEnv" -}}
{{- $folders := dict "VLLM_CACHE_ROOT" "vllm" "TRITON_CACHE_DIR" "triton" "TORCHINDUCTOR_CACHE_DIR" "inductor" "FLASHINFER_WORKSPACE_BASE" "flashinfer" -}}
{{- range .values.env }}{{ $_ := unset $folders .name }}{{ end -}}
{{- range $name, $folder := $folders }}
- {name: {{ $name }}, value: /models/compiled/{{ $folder }}}
{{- end }}
{{- end }}

{{/* Fails unless vLLM can start with the pool's settings and resources. */}}
{{- define "paceline.vllm.check" -}}
{{- $device := .values.device -}}
{{- if not $device -}}
{{- fail (printf "verifiers.%s.device: expected a GPU resource such as nvidia.com/gpu, as the engine is vllm" .pool) -}}
{{- end -}}
{{- with include "paceline.vllm.refusedSetting" . -}}
{{- fail (printf "%s.config.engine.name: expected native for %s; got vllm, whose settings go in config.engine.vllm.args" $.field .) -}}
{{- end -}}
{{- range $kind := list "requests" "limits" -}}
{{- $given := get (get $.values.resources $kind | default dict) $device | toString -}}
{{- if not (has $given (list "" (toString $.devices))) -}}
{{- fail (printf "verifiers.%s.resources.%s: expected %v of %s, to match --tensor-parallel-size; got %s" $.pool $kind $.devices $device $given) -}}
{{- end -}}
{{- end -}}
{{- $neededGib := include "paceline.vllm.minGib" . | atoi -}}
{{- with (.values.resources.limits).memory -}}
{{- if lt (include "paceline.quantity" . | float64) (mulf $neededGib 1073741824) -}}
{{- fail (printf "verifiers.%s.resources.limits.memory: expected at least %dGi for vLLM (2Gi, 4Gi per GPU and cache.memory_bytes); got %v" $.pool $neededGib .) -}}
{{- end -}}
{{- end -}}
{{- end }}
