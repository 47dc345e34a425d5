{{/*
Automatic drafters. A template cannot see the model, so the `plan` container of each pod chooses. These templates decide
which pools take part, and give them the same inputs.
*/}}

{{/* Not empty if a unit's values name a head or a hidden-state drafter. */}}
{{- define "paceline.auto.hasDrafter" -}}
{{- $config := .values.config -}}
{{- $hasHidden := or .values.drafter.checkpoint ($config.hidden).checkpoint $config.projectors $config.initial_projector -}}
{{- if or $hasHidden (and .vllm (include "paceline.vllm.hasHead" .)) }}true{{ end -}}
{{- end }}

{{/* What a unit's values ask for: mtp, auto, none, or default if they say nothing about drafters. */}}
{{- define "paceline.auto.wish" -}}
{{- if include "paceline.auto.hasDrafter" . -}}
none
{{- else if eq .values.drafter.kind "mtp" -}}
mtp
{{- else if kindIs "string" .values.draftModel -}}
{{ eq .values.draftModel "auto" | ternary "auto" "none" }}
{{- else if and (eq .component "draft") (pick .values.config "engine" "drafters" "default_drafter" "learn_folder") -}}
none
{{- else -}}
default
{{- end -}}
{{- end }}

{{/* Sets `plan` on the units that take part. Takes the lists of units by component. */}}
{{- define "paceline.auto.plan" -}}
{{- range concat .verifier .draft }}{{ $_ := set . "wish" (include "paceline.auto.wish" .) }}{{ end -}}
{{- $groups := dict -}}
{{- range .verifier -}}
  {{- /* A head concerns only its own pool, whereas native pools of one model share their draft workers' drafter. */ -}}
  {{- $key := empty .values.device | ternary .target .name -}}
  {{- $_ := set $groups $key (append (get $groups $key | default list) .) -}}
{{- end -}}
{{- range $verifiers := $groups -}}
  {{- $first := first $verifiers -}}
  {{- $drafts := list -}}
  {{- range $.draft -}}
    {{- if or (eq .target $first.target) (and $first.vllm (not .target)) }}{{ $drafts = append $drafts . }}{{ end -}}
  {{- end -}}
  {{- include "paceline.auto.planGroup" (dict "verifiers" $verifiers "drafts" $drafts) -}}
{{- end -}}
{{- range .draft -}}
  {{- if and (not .plan) (eq ((.values.config.engine).model | default "") "auto") }}{{ $_ := unset .values.config "engine" }}{{ end -}}
{{- end -}}
{{- end }}

{{/* This and the following templates take a *group*: the `verifiers` and `drafts` that must agree. */}}
{{- define "paceline.auto.planGroup" -}}
{{- $first := first .verifiers -}}
{{- $wishes := dict -}}
{{- range concat .verifiers .drafts }}{{ $_ := set $wishes .wish . }}{{ end -}}
{{- $asking := $wishes.mtp | default $wishes.auto -}}
{{- $open := list -}}
{{- range .drafts }}{{ if ne .wish "none" }}{{ $open = append $open . }}{{ end }}{{ end -}}
{{- $_ := set . "drafts" $open -}}
{{- $declines := and (eq $first.wish "none") (or $first.given.draftModel (include "paceline.auto.hasDrafter" $first)) -}}
{{- if or (and $first.vllm $declines) (regexMatch "^fake(:|$)|@layers=" $first.target) -}}
  {{- /* There is nothing to choose. */ -}}
{{- else if $asking -}}
  {{- with include "paceline.auto.obstacle" . -}}
    {{- $key := eq $asking.wish "mtp" | ternary "drafter.kind" "draftModel" -}}
    {{- fail (printf "%s.%s: expected a named drafter or none, as %s; got %s" $asking.field $key . $asking.wish) -}}
  {{- end -}}
  {{- include "paceline.auto.enable" (set . "drafter" $asking.wish) -}}
{{- else if and $open (not $wishes.none) -}}
  {{- if $obstacle := include "paceline.auto.obstacle" . -}}
    {{- include "paceline.note" (list $first (printf "gets no automatic drafter, as %s." $obstacle)) -}}
  {{- else if $risk := include "paceline.auto.risk" . -}}
    {{- include "paceline.note" (list $first (printf "gets only lookups, as %s. For a drafter, set pool.draftModel=auto." $risk)) -}}
  {{- else -}}
    {{- include "paceline.auto.enable" (set . "drafter" "default") -}}
  {{- end -}}
{{- end -}}
{{- end }}

{{/* Why the pods cannot choose, if so. */}}
{{- define "paceline.auto.obstacle" -}}
{{- $first := first .verifiers -}}
{{- $reason := "" -}}
{{- if ($first.root.Values.learn).enabled -}}
  {{- $reason = "the learner must be told which drafter to train" -}}
{{- else if $first.vllm -}}
{{- else if $first.values.device -}}
  {{- $reason = "a drafter gains little with the native engine on a GPU" -}}
{{- else if not .drafts -}}
  {{- $reason = printf "no draft pool is left to run it for %s" $first.target -}}
{{- else -}}
  {{- range concat .verifiers .drafts -}}
    {{- $isOnDisk := or (hasPrefix "/" $first.target) (not .values.models.fetch) (not $first.values.models.fetch) -}}
    {{- $hasSameFiles := and (eq .values.models.claim $first.values.models.claim) (deepEqual .values.volumeMounts $first.values.volumeMounts) -}}
    {{- if and $isOnDisk (not $hasSameFiles) -}}
      {{- $reason = printf "%s and %s differ in their models.claim or volumeMounts" .field $first.field -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{ $reason }}
{{- end }}

{{/* Why a drafter that nobody asked for could break values that worked without one, if so. */}}
{{- define "paceline.auto.risk" -}}
{{- $first := first .verifiers -}}
{{- $reason := "" -}}
{{- $isChoosing := false -}}
{{- range empty $first.vllm | ternary (concat .verifiers .drafts) .verifiers -}}
  {{- $live := .live | default dict -}}
  {{- if ne ((get $live "plan.yaml" | fromYaml).drafter | default "none") "none" -}}
    {{- $isChoosing = true -}}
  {{- else if $live -}}
    {{- $reason = "it is already running without an automatic drafter" -}}
  {{- else if .values.digest -}}
    {{- $reason = printf "the image of %s is pinned" .field -}}
  {{- else if not (and (eq .values.models.tokenSecret $first.values.models.tokenSecret) (deepEqual .values.env $first.values.env)) -}}
    {{- $reason = printf "%s has another models.tokenSecret or env, and so may not reach the model" .field -}}
  {{- end -}}
{{- end -}}
{{- if include "paceline.isBlindUpgrade" $first.root }}{{ $reason = "Helm cannot look up what is running" }}{{ end -}}
{{- if not $isChoosing }}{{ $reason }}{{ end -}}
{{- end }}

{{- define "paceline.auto.enable" -}}
{{- $first := first .verifiers -}}
{{- $plan := dict "drafter" .drafter -}}
{{- $chooser := $first -}}
{{- if not $first.vllm -}}
  {{- $chooser = first .drafts -}}
  {{- range $component, $units := dict "verifier" .verifiers "draft" .drafts -}}
    {{- $_ := set $plan $component (include "paceline.auto.inputs" (first $units) | fromJson) -}}
    {{- $_ = set $plan (printf "%s_mib" $component) (include "paceline.resources.leastMib" $units | atoi) -}}
  {{- end -}}
  {{- $_ := set $plan.verifier.engine "model" $first.target -}}
  {{- range .drafts -}}
    {{- $_ := set . "plan" $plan -}}
    {{- $_ = merge .values.config (dict "target" .target "engine" (dict "model" "auto") "hidden" (dict "threads" "${CPUS}")) -}}
  {{- end -}}
{{- end -}}
{{- range .verifiers }}{{ $_ := set . "plan" $plan }}{{ end -}}
{{- $logs := printf "kubectl --namespace %s logs deployment/%s --container plan" $first.root.Release.Namespace $chooser.name -}}
{{- include "paceline.note" (list $chooser (printf "chooses its drafter when it starts: %s" $logs)) -}}
{{- end }}

{{/* The settings of a unit that matter to the choice, as JSON. A change of any other must not restart both pools. */}}
{{- define "paceline.auto.inputs" -}}
{{- $engine := pick (.values.config.engine | default dict) "dtype" "weights" "context_length" "kv_tokens" "kv_memory_fraction" "threads" -}}
{{- $threads := include "paceline.quantity" ((.values.resources.requests).cpu | default 1) | float64 | ceil | int -}}
{{ pick .values.config "auto_weights" | merge (dict "engine" (merge $engine (dict "threads" $threads))) | toJson }}
{{- end }}
