{{/*
What the pods must agree on for learning, as JSON; empty if it is disabled. Takes the chart's context.
  config     the learner's settings that follow from the pools
  source     the values of the verifier pool that it takes its target from
  overrides  settings of the worker pools that take part, by unit name
*/}}
{{- define "paceline.learn.plan" -}}
{{- $plan := dict -}}
{{- /* `helm upgrade --reuse-values` from an older chart has no `learn`. */ -}}
{{- if (.Values.learn).enabled -}}
{{- $learn := .Values.learn -}}
{{- $verifiers := dict }}{{ $drafts := list }}{{ $eagle3 := list -}}
{{- range include "paceline.pools" . | fromJsonArray -}}
{{- if eq .component "verifier" }}{{ $_ := set $verifiers .pool . }}{{ else }}{{ $drafts = append $drafts . }}{{ end -}}
{{- if eq .values.drafter.kind "eagle3" }}{{ $eagle3 = append $eagle3 .values.drafter.checkpoint }}{{ end -}}
{{- end -}}

{{- $targets := dict }}{{ $models := list -}}
{{- range $pool, $unit := $verifiers -}}
{{- $engine := pick (.values.config.engine | default dict) "model" "model_id" "weights" "dtype" -}}
{{- $engine = merge $engine (dict "model" .values.model "model_id" "" "weights" "" "dtype" "bfloat16") -}}
{{- $checkpoint := .values.config.projectors | default (list .values.drafter.checkpoint) | first -}}
{{- $_ := set $targets $pool (dict "engine" $engine "checkpoint" (has $checkpoint $eagle3 | ternary "" $checkpoint)) -}}
{{- $models = append $models $engine.model | uniq -}}
{{- end -}}
{{- $names := keys $targets | sortAlpha -}}
{{- $chosen := $learn.pool | default (values $targets | uniq | len | eq 1 | ternary (first $names) "") -}}
{{- if not (has $chosen $names) -}}
{{- fail (printf "learn.pool: expected the verifier pool to learn for, one of %s; got %q" (join ", " $names) $chosen) -}}
{{- end -}}
{{- $engine := (get $targets $chosen).engine -}}
{{- $config := mergeOverwrite (get $targets $chosen | deepCopy) (deepCopy $learn.config) -}}
{{- /* The learner refuses a folder that was made for another target or checkpoint. */ -}}
{{- $identity := list (pick $config.engine "model" "model_id" "weights" "dtype") $config.checkpoint -}}
{{- $config = merge $config (dict "folder" (toJson $identity | sha256sum | trunc 12 | printf "/learn/%s")) -}}

{{- $overrides := dict -}}
{{- range $drafts -}}
{{- $model := (.values.config.hidden).target | default .values.config.target | default .values.model -}}
{{- if or (eq (len $models) 1) (eq $model $engine.model) -}}
{{- if and (hasPrefix "/models/" $engine.model) (not (or .values.models.claim .values.volumeMounts (.values.config.hidden).target)) -}}
{{- fail (printf "drafts.%s.models.claim: expected a claim with %s, whose weights learned drafters use" .pool $engine.model) -}}
{{- end -}}
{{- $hidden := dict "target" $engine.model "device" (empty .values.device | ternary "cpu" "cuda") "threads" "${CPUS}" -}}
{{- $_ := set $overrides .name (dict "learn_folder" $config.folder "hidden" $hidden) -}}
{{- end -}}
{{- end -}}
{{- if not $overrides -}}
{{- fail (printf "drafts: expected a pool with `model: %s` to serve the learned drafter, as learn.enabled is set" $engine.model) -}}
{{- end -}}
{{- range $pool, $unit := $verifiers -}}
{{- if include "paceline.vllm.hasHead" . -}}
{{- if eq $pool $chosen -}}
{{- fail (printf "learn.pool: expected verifiers without a vLLM head, which takes the hidden states; got %s" $pool) -}}
{{- end -}}
{{- else if and (not $config.checkpoint) (deepEqual (get $targets $pool).engine $engine) -}}
{{- $_ := set $overrides .name (dict "initial_projector" true) -}}
{{- end -}}
{{- end -}}
{{- $plan = dict "config" $config "source" (get $verifiers $chosen).values "overrides" $overrides -}}
{{- end -}}
{{ toJson $plan }}
{{- end }}

{{/* Adds the shared volume to a unit's values. */}}
{{- define "paceline.learn.mount" -}}
{{- $claim := .root.Values.learn.claim | default (printf "%s-learner" (include "paceline.name" .root)) -}}
{{- $volume := dict "name" "learn" "persistentVolumeClaim" (dict "claimName" $claim) -}}
{{- $mount := dict "name" "learn" "mountPath" "/learn" "readOnly" (eq .component "draft") -}}
{{- $_ := set .values "volumes" (append (.values.volumes | default list) $volume) -}}
{{- $_ = set .values "volumeMounts" (append (.values.volumeMounts | default list) $mount) -}}
{{- end }}
