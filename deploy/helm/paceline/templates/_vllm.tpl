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

{{/* Fails unless the pod's resources can hold vLLM. */}}
{{- define "paceline.vllm.check" -}}
{{- $device := .values.device -}}
{{- if not $device -}}
{{- fail (printf "verifiers.%s.device: expected a GPU resource such as nvidia.com/gpu, as the engine is vllm" .pool) -}}
{{- end -}}
{{- range $kind := list "requests" "limits" -}}
{{- $given := get (get $.values.resources $kind | default dict) $device | toString -}}
{{- if not (has $given (list "" (toString $.devices))) -}}
{{- fail (printf "verifiers.%s.resources.%s: expected %v of %s, to match --tensor-parallel-size; got %s" $.pool $kind $.devices $device $given) -}}
{{- end -}}
{{- end -}}
{{- /* An estimate of the least that can start: 2 GiB for the verifier, 4 GiB for each rank, and the host memory tier. */ -}}
{{- $cacheGib := divf (dig "cache" "memory_bytes" 1073741824 .values.config) 1073741824 | ceil -}}
{{- $neededGib := add 2 (mul 4 .devices) $cacheGib -}}
{{- with (.values.resources.limits).memory -}}
{{- if lt (include "paceline.bytes" . | float64) (mulf $neededGib 1073741824) -}}
{{- fail (printf "verifiers.%s.resources.limits.memory: expected at least %dGi for vLLM (2Gi, 4Gi per GPU and cache.memory_bytes); got %v" $.pool $neededGib .) -}}
{{- end -}}
{{- end -}}
{{- end }}

{{/* A Kubernetes quantity of memory, in bytes. */}}
{{- define "paceline.bytes" -}}
{{- $units := dict "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 -}}
{{- $unit := regexFind "[A-Za-z]*$" (toString .) -}}
{{ mulf (toString . | trimSuffix $unit | float64) (get $units $unit | default 1) }}
{{- end }}
