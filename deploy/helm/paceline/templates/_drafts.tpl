{{/* The settings that a draft pool's `draftModel` stands for, as JSON. Takes a list of its unit and all units. */}}
{{- define "paceline.draftModel" -}}
{{- $unit := first . -}}
{{- $field := printf "drafts.%s" $unit.pool -}}
{{- $served := list -}}
{{- range last . -}}
{{- if eq .component "verifier" -}}
{{- $served = append $served ((.values.config.engine).model | default .values.model) | uniq -}}
{{- end -}}
{{- end -}}
{{- $target := $unit.values.config.target | default (eq (len $served) 1 | ternary (first $served) $unit.values.model) -}}
{{- if not (or $unit.values.config.target (has $target $served)) -}}
{{- fail (printf "%s.model: expected the model to draft for, one of %s; got %s" $field (join ", " $served) $target) -}}
{{- end -}}
{{- $engine := dict "model" $unit.values.draftModel -}}
{{- if ($unit.values.config.engine).model -}}
{{- fail (printf "%s: expected either draftModel or config.engine.model, got both" $field) -}}
{{- else if eq $engine.model "auto" -}}
{{- fail (printf "%s.draftModel: expected a model, `general` or `self`, got auto; `paceline advise --emit helm` chooses one" $field) -}}
{{- else if eq $engine.model "self" -}}
{{- if $unit.values.device -}}
{{- fail (printf "%s.draftModel: expected a smaller model, got self; a 4-bit copy is faster only on CPUs" $field) -}}
{{- end -}}
{{- $engine = dict "model" $target "weights" "int4" -}}
{{- end -}}
{{ toJson (dict "engine" $engine "target" $target) }}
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
