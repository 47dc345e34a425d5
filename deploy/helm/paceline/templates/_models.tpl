{{/* The files of a worker pool's models, and the volume that holds them. These templates take its unit. */}}

{{/* The models and checkpoints that a pool reads, as a JSON list. */}}
{{- define "paceline.models.names" -}}
{{- $config := .values.config -}}
{{- $names := list -}}
{{- if eq .component "verifier" -}}
  {{- $names = append ($config.projectors | default (list .values.drafter.checkpoint)) .target -}}
{{- else -}}
  {{- if $config.engine }}{{ $names = list ($config.engine.model | default "demo") $config.target }}{{ end -}}
  {{- with ($config.hidden).checkpoint | default .values.drafter.checkpoint -}}
    {{- $names = concat $names (list . (($config.hidden).target | default (and $.values.drafter.checkpoint $.values.model))) -}}
  {{- end -}}
{{- end -}}
{{ include "paceline.models.real" $names }}
{{- end }}

{{/* Those of a list of names that have files, as a JSON list. */}}
{{- define "paceline.models.real" -}}
{{- $real := list -}}
{{- range compact . | uniq }}{{ if not (regexMatch "^fake(:|$)" .) }}{{ $real = append $real . }}{{ end }}{{ end -}}
{{ toJson $real }}
{{- end }}

{{/* The GiB of weights that a model's name suggests, as Qwen3-8B does, or 0. Takes the name. */}}
{{- define "paceline.models.gibByName" -}}
{{- $name := lower . -}}
{{- $billions := regexFind `[-_/][0-9]+(\.[0-9]+)?b([-_.:@]|$)` $name | regexFind `[0-9]+(\.[0-9]+)?` | float64 -}}
{{- $isQuantised := regexMatch `gguf|:[^/]|awq|gptq|gpt-oss|bit|(fp|int|w|q)[2-8]` $name -}}
{{ mulf $billions (ternary 0.5 1.86 $isQuantised) }}
{{- end }}

{{/* Fails if a model cannot be where the pool looks for it, or is plainly too large for the default memory. */}}
{{- define "paceline.models.check" -}}
{{- $models := .values.models -}}
{{- range $name := include "paceline.models.names" . | fromJsonArray -}}
  {{- $isMounted := $models.claim -}}
  {{- range $.values.volumeMounts -}}
    {{- if hasPrefix (.mountPath | default "" | trimSuffix "/") $name }}{{ $isMounted = true }}{{ end -}}
  {{- end -}}
  {{- if and (regexMatch "^/models(/|$)" $name) (not $isMounted) -}}
    {{- fail (printf "%s.models.claim: expected a claim that holds %s, or a volume mounted there; without one, /models is empty" $.field $name) -}}
  {{- else if not (or (hasPrefix "/" $name) (eq $name "auto") $models.fetch $models.claim $.values.volumeMounts $.values.env) -}}
    {{- fail (printf "%s.models.claim: expected a claim that holds %s, as models.fetch is false" $.field $name) -}}
  {{- end -}}
{{- end -}}
{{- $loadsWholeModel := and (eq .component "verifier") (not (or .values.device (.values.config.engine).weights (regexMatch "^/|@layers=" .target))) -}}
{{- if and $loadsWholeModel (include "paceline.resources.hasDefaultMemory" .) -}}
  {{- $gib := include "paceline.models.gibByName" .target | float64 -}}
  {{- $cacheGib := or .values.config.cache (.values.config.engine).kv_tokens | empty | ternary 1 0 -}}
  {{- if gt (addf $gib $cacheGib) 6.0 -}}
    {{- $remedy := printf "set it, set a device, or write values with `paceline plan %s`" .target -}}
    {{- fail (printf "%s.resources.limits.memory: expected room for about %.0fGi of weights and the caches; got the default, 6Gi; %s" .field $gib $remedy) -}}
  {{- end -}}
{{- end -}}
{{- end }}

{{/* Requests the node's disk for downloads. Under disk pressure, pods that exceed their request are evicted first. */}}
{{- define "paceline.models.requestDisk" -}}
{{- $resources := .values.resources | default dict -}}
{{- $isSet := or (get ($resources.requests | default dict) "ephemeral-storage") (get ($resources.limits | default dict) "ephemeral-storage") -}}
{{- $gib := 0.0 -}}
{{- range include "paceline.models.names" . | fromJsonArray -}}
  {{- $isGguf := regexMatch "(?i)gguf|:[^/]" . -}}
  {{- $config := $.values.config -}}
  {{- $needsOnlyTokenizer := and (eq . (get $config "target")) (not (or $.plan $isGguf $.values.drafter.checkpoint (eq . (toString ($config.engine).model)))) -}}
  {{- if not (or (hasPrefix "/" .) $needsOnlyTokenizer) -}}
    {{- /* vLLM also needs a 16-bit copy of a GGUF file. The rest allows for rounded names and for a head. */ -}}
    {{- $copies := and $isGguf $.vllm | empty | ternary 1.1 5.5 -}}
    {{- $gib = include "paceline.models.gibByName" . | mulf $copies | addf $gib (empty $.vllm | ternary 2 8) -}}
  {{- end -}}
{{- end -}}
{{- if and $gib .values.models.fetch (not (or .values.models.claim $isSet)) -}}
  {{- $request := dict "requests" (dict "ephemeral-storage" (printf "%.0fGi" (ceil $gib))) -}}
  {{- $_ := set .values "resources" (mergeOverwrite $resources $request) -}}
{{- end -}}
{{- end }}

{{/* The access mode that restricts the pool's use of its claim, if any. */}}
{{- define "paceline.models.accessMode" -}}
{{- $models := .values.models -}}
{{- $modes := list $models.accessMode | compact -}}
{{- if not $modes -}}
  {{- $modes = lookup "v1" "PersistentVolumeClaim" .root.Release.Namespace $models.claim | dig "spec" "accessModes" list -}}
{{- end -}}
{{- if not $modes -}}
  {{- include "paceline.note" (list . (printf "assumes that several nodes can mount the claim %s. If not, set models.accessMode." $models.claim)) -}}
{{- else if or (has "ReadWriteMany" $modes) (and (has "ReadOnlyMany" $modes) (not $models.fetch)) -}}
{{- else if without $modes "ReadOnlyMany" -}}
  {{- without $modes "ReadOnlyMany" | first -}}
{{- else -}}
  {{- range include "paceline.models.names" . | fromJsonArray -}}
    {{- if not (or (hasPrefix "/" .) (eq . "auto")) -}}
      {{- fail (printf "%s.models.fetch: expected false, as the claim %s is ReadOnlyMany" $.field $models.claim) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end }}

{{/*
Keeps the pods of a single-node claim together. Takes all units, verifiers first. Every pool follows the first one that
has the claim, because a draft pod could otherwise take it to a node without GPUs.
*/}}
{{- define "paceline.models.shareClaims" -}}
{{- $holders := dict -}}
{{- range $unit := . -}}
  {{- $claim := .values.models.claim -}}
  {{- $mode := and $claim (include "paceline.models.accessMode" .) -}}
  {{- $learns := (.root.Values.learn).enabled -}}
  {{- if not $mode -}}
  {{- else if not (or $learns (include "paceline.models.names" . | fromJsonArray)) -}}
    {{- $_ := set .values.models "claim" "" -}}
  {{- else if eq $mode "ReadWriteOncePod" -}}
    {{- if or (hasKey $holders $claim) $learns (ne .values.scaling.owner "fixed") (gt (int .values.scaling.replicas) 1) -}}
      {{- fail (printf "%s.models.claim: expected ReadWriteOnce or ReadWriteMany for more than one pod; got ReadWriteOncePod" .field) -}}
    {{- end -}}
    {{- $_ := set $holders $claim . -}}
    {{- $_ = set .values "strategy" (dict "type" "RollingUpdate" "rollingUpdate" (dict "maxSurge" 0 "maxUnavailable" 1)) -}}
  {{- else -}}
    {{- $holder := get $holders $claim | default . -}}
    {{- $_ := set $holders $claim $holder -}}
    {{- range $label, $value := .values.nodeSelector -}}
      {{- if ne $value (get $holder.values.nodeSelector $label | default $value) -}}
        {{- fail (printf "%s.models.claim: expected ReadWriteMany, as %s selects other nodes; got ReadWriteOnce" $unit.field $holder.field) -}}
      {{- end -}}
    {{- end -}}
    {{- $_ = set .values.models "holder" (include "paceline.selector" $holder | fromYaml) -}}
    {{- include "paceline.colocate" (list .values .values.models.holder) -}}
    {{- include "paceline.note" (list . (printf "stays on one node, since the claim %s is ReadWriteOnce." $claim)) -}}
  {{- end -}}
{{- end -}}
{{- end }}
