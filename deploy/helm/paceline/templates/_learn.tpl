{{/*
What the pods must agree on for learning, as JSON; empty if it is disabled. Takes the chart's context.
  config     the learner's settings that follow from the pools
  verifier   the values of the verifier pool that it takes its target from
  source     the values of the pool whose model files it reads: that one, or a pool with the draft model
  device     the device resource on which the model that it loads serves
  overrides  settings of the worker pools that take part, by unit name
*/}}
{{- define "paceline.learn.plan" -}}
{{- $plan := dict -}}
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

{{- $serving := list }}{{ $draftModels := dict -}}
{{- range $drafts -}}
{{- $model := (.values.config.hidden).target | default .values.config.target | default .values.model -}}
{{- if or (eq (len $models) 1) (eq $model $engine.model) -}}
{{- $serving = append $serving . -}}
{{- $_ := set $draftModels .pool (include "paceline.learn.draftModel" (list .values $engine.model)) -}}
{{- end -}}
{{- end -}}
{{- if not $serving -}}
{{- fail (printf "drafts: expected a pool with `model: %s` to serve the learned drafter, as learn.enabled is set" $engine.model) -}}
{{- end -}}
{{- /* Pools with different drafters can all serve a hidden-state one. */ -}}
{{- if not (hasKey $learn.config "draft_model") -}}
{{- $distinct := values $draftModels | uniq -}}
{{- $distinct = empty $config.checkpoint | ternary (compact $distinct) $distinct -}}
{{- if and (eq (len $distinct) 1) (first $distinct) }}{{ $_ := set $config "draft_model" (first $distinct) }}{{ end -}}
{{- end -}}

{{- $overrides := dict }}{{ $source := (get $verifiers $chosen).values }}{{ $device := $source.device -}}
{{- range $serving -}}
{{- if not $config.draft_model -}}
{{- if and (hasPrefix "/models/" $engine.model) (not (or .values.models.claim .values.volumeMounts (.values.config.hidden).target)) -}}
{{- fail (printf "drafts.%s.models.claim: expected a claim with %s, whose weights learned drafters use" .pool $engine.model) -}}
{{- end -}}
{{- $hidden := dict "target" $engine.model "device" (empty .values.device | ternary "cpu" "cuda") "threads" "${CPUS}" -}}
{{- $_ := set $overrides .name (dict "learn_folder" $config.folder "hidden" $hidden) -}}
{{- else if and .values.config.engine (eq (.values.config.engine.model | default "demo") $config.draft_model) -}}
{{- $_ := set $overrides .name (dict "learn_folder" $config.folder) -}}
{{- $device = .values.device -}}
{{- /* A pool without a target may have no access to the target's tokenizer. */ -}}
{{- if or .values.config.target (and (hasPrefix "/" $config.draft_model) (not (hasPrefix "/" $engine.model))) -}}
{{- $source = .values -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- if not $overrides -}}
{{- fail (printf "learn.config.draft_model: expected the draft model of a pool for %s; got %s" $engine.model $config.draft_model) -}}
{{- end -}}
{{- range $pool, $unit := $verifiers -}}
{{- if $config.draft_model -}}
{{- /* It needs no hidden states. */ -}}
{{- else if include "paceline.vllm.hasHead" . -}}
{{- if eq $pool $chosen -}}
{{- fail (printf "learn.pool: expected verifiers without a vLLM head, which takes the hidden states; got %s" $pool) -}}
{{- end -}}
{{- else if and (not $config.checkpoint) (deepEqual (get $targets $pool).engine $engine) -}}
{{- $_ := set $overrides .name (dict "initial_projector" true) -}}
{{- end -}}
{{- end -}}
{{- $plan = dict "config" $config "verifier" (get $verifiers $chosen).values "source" $source "device" $device "overrides" $overrides -}}
{{- end -}}
{{ toJson $plan }}
{{- end }}

{{/* The draft model that a pool drafts with by default, unless it is a copy of the target. Takes its values and the target. */}}
{{- define "paceline.learn.draftModel" -}}
{{- $values := first . }}{{ $config := $values.config -}}
{{- $hasHidden := or $values.drafter.checkpoint ($config.hidden).checkpoint -}}
{{- $isOffered := and $config.engine (has "model" ($config.drafters | default (list "model"))) -}}
{{- if and $isOffered (or (not $hasHidden) (has "model" (list $config.auto_model $config.default_drafter))) -}}
{{- $model := $config.engine.model | default "demo" -}}
{{- if not (or (eq $model (last .)) (regexMatch "^fake(:|$)" $model)) }}{{ $model }}{{ end -}}
{{- end -}}
{{- end }}

{{/* Notes on defaults that suit only some clusters, which the chart cannot tell apart. Takes the chart's context. */}}
{{- define "paceline.learn.warnings" -}}
{{- $learn := .Values.learn }}{{ $plan := include "paceline.learn.plan" . | fromJson }}
{{- if not (or $learn.claim $learn.storageClass) }}
{{- $name := printf "%s-learner" (include "paceline.name" .) }}
{{- if lookup "v1" "PersistentVolumeClaim" .Release.Namespace $name | dig "status" "phase" "" | ne "Bound" }}

WARNING: new routers and draft workers stay Pending until the ReadWriteMany claim {{ $name }} is bound, and the
default StorageClass of most clouds cannot bind it. If so, delete the claim and set learn.storageClass or learn.claim.
{{- end }}
{{- end }}
{{- $hasMemory := or ($learn.resources.requests).memory ($learn.resources.limits).memory }}
{{- if and $plan.device (not (or $learn.device $hasMemory)) }}

WARNING: the learner loads {{ $plan.config.draft_model | default $plan.config.engine.model }} on CPUs, within the verifier pool's host memory, although
that model serves on GPUs. Set learn.device, or enough memory in learn.resources.
{{- end }}
{{- end }}

{{/* Adds the shared volume to a unit's values. */}}
{{- define "paceline.learn.mount" -}}
{{- $claim := .root.Values.learn.claim | default (printf "%s-learner" (include "paceline.name" .root)) -}}
{{- $volume := dict "name" "learn" "persistentVolumeClaim" (dict "claimName" $claim) -}}
{{- $mount := dict "name" "learn" "mountPath" "/learn" "readOnly" (eq .component "draft") -}}
{{- $_ := set .values "volumes" (append (.values.volumes | default list) $volume) -}}
{{- $_ = set .values "volumeMounts" (append (.values.volumeMounts | default list) $mount) -}}
{{- end }}
