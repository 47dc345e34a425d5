{{/*
Turns a draft pool's `draftModel` into settings, and sets its unit's `vllm` and `target`, which is empty if it is not
known. Takes a list of that unit and the verifiers' units.
*/}}
{{- define "paceline.drafts.configure" -}}
{{- $unit := first . -}}
{{- $values := $unit.values -}}
{{- $served := list -}}
{{- range last . }}{{ $served = append $served .target | uniq }}{{ end -}}
{{- $target := $values.config.target | default (eq (len $served) 1 | ternary (first $served) $values.model) -}}
{{- $_ := set $unit "target" (or $values.config.target (has $target $served) | empty | ternary "" $target) -}}
{{- $draftModel := $values.draftModel | default "none" -}}
{{- $isNamed := not (has $draftModel (list "none" "auto")) -}}
{{- if and (not $unit.target) (or $isNamed (eq (get $unit.given "draftModel" | toString) "auto")) -}}
  {{- fail (printf "%s.model: expected the model to draft for, one of %s; got %s" $unit.field (join ", " $served) $target) -}}
{{- else if and (ne $draftModel "none") ($values.config.engine).model -}}
  {{- fail (printf "%s: expected either draftModel or config.engine.model, got both" $unit.field) -}}
{{- else if eq (($values.config.engine).model | default "") "auto" -}}
  {{- fail (printf "%s.config.engine.model: expected a model; got auto, which belongs in draftModel" $unit.field) -}}
{{- else if $isNamed -}}
  {{- $_ := set $values "config" (mergeOverwrite (include "paceline.draftModel" $unit | fromJson) $values.config) -}}
{{- else if and (eq $draftModel "auto") $unit.given.device -}}
  {{- fail (printf "%s.draftModel: expected a model for its device; got auto; `paceline plan --gpu CARD` chooses one" $unit.field) -}}
{{- else if eq $draftModel "auto" -}}
  {{- $_ := mergeOverwrite $values.config (dict "engine" (dict "model" "auto")) -}}
{{- end -}}
{{- $hasHidden := or $values.drafter.checkpoint $values.config.hidden $values.config.learn_folder ($unit.root.Values.learn).enabled -}}
{{- if and $values.device (not $hasHidden) (or (eq $draftModel "auto") (not $values.config.engine)) -}}
  {{- include "paceline.drafts.dropDevice" $unit -}}
{{- end -}}
{{- if and (ne $draftModel "auto") (include "paceline.draftsWithVllm" $unit) }}{{ $_ := set $unit "vllm" true }}{{ end -}}
{{- end }}

{{- define "paceline.drafts.dropDevice" -}}
{{- range pick .values.resources "requests" "limits" }}{{ $_ := unset (. | default dict) $.values.device }}{{ end -}}
{{- /* Nodes without GPUs lack their runtime. */ -}}
{{- if hasPrefix "nvidia" .values.runtimeClassName }}{{ $_ := set .values "runtimeClassName" "" }}{{ end -}}
{{- $_ := set .values "device" "" -}}
{{- include "paceline.note" (list . "gets no GPU, since it names no draft model or drafter to run on one.") -}}
{{- end }}

{{/* The settings that a named `draftModel` stands for, as JSON. Takes the pool's unit. */}}
{{- define "paceline.draftModel" -}}
{{- $engine := dict "model" .values.draftModel -}}
{{- if eq $engine.model "self" -}}
  {{- if .values.device -}}
    {{- fail (printf "%s.draftModel: expected a smaller model, got self; a 4-bit copy is faster only on CPUs" .field) -}}
  {{- end -}}
  {{- $engine = dict "model" .target "weights" "int4" -}}
{{- end -}}
{{ toJson (dict "engine" $engine "target" .target) }}
{{- end }}

{{/* Not empty if a draft pool needs the vLLM image. Takes its unit. A digest pins an image, so `auto` does not change it. */}}
{{- define "paceline.draftsWithVllm" -}}
{{- $engine := .values.config.engine | default dict -}}
{{- $name := $engine.name | default "auto" -}}
{{- if and (eq $name "vllm") (not .values.device) -}}
{{- fail (printf "drafts.%s.device: expected a GPU resource such as nvidia.com/gpu, as the engine is vllm" .pool) -}}
{{- else if or (eq $name "vllm") (and (eq $name "auto") $engine .values.device (not .values.digest)) -}}
true
{{- end -}}
{{- end }}
