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

{{/* An estimate of the least memory that can start: 2 GiB for the verifier, 4 GiB for each rank, and the host memory tier. */}}
{{- define "paceline.vllm.minGib" -}}
{{ divf (dig "cache" "memory_bytes" 1073741824 .values.config) 1073741824 | ceil | add 2 (mul 4 .devices) }}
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
