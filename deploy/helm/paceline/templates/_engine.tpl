{{/* The choice of a verifier pool's engine. These templates take its unit. */}}

{{/* Sets the unit's `target`, `live` (the data of its running ConfigMap), `vllm` and `devices`. */}}
{{- define "paceline.engine.choose" -}}
{{- $_ := set . "target" ((.values.config.engine).model | default .values.model) -}}
{{- $_ = set . "live" ((lookup "v1" "ConfigMap" .root.Release.Namespace .name).data | default dict) -}}
{{- if not (.values.config.engine).name }}{{ include "paceline.engine.infer" . }}{{ end -}}
{{- if eq ((.values.config.engine).name | default "") "vllm" -}}
  {{- $_ = set . "vllm" true -}}
  {{- $_ = set . "devices" (include "paceline.vllm.ranks" . | atoi) -}}
  {{- include "paceline.vllm.defaultMemory" . -}}
  {{- include "paceline.vllm.check" . -}}
{{- else if ((.values.config.engine).vllm).args -}}
  {{- fail (printf "%s.config.engine.name: expected vllm, as config.engine.vllm.args is set; got native" .field) -}}
{{- end -}}
{{- end }}

{{/* A device means vLLM, but a pool that is running on a device keeps its engine. */}}
{{- define "paceline.engine.infer" -}}
{{- $running := (get .live "config.yaml" | fromYaml).engine | default dict -}}
{{- $runsVllm := eq (get $running "name") "vllm" -}}
{{- $reason := "" -}}
{{- if or ((.values.config.engine).vllm).args (and .values.device $runsVllm) -}}
  {{- include "paceline.engine.useVllm" . -}}
{{- else if not .values.device -}}
  {{- if $runsVllm }}{{ include "paceline.note" (list . "changes from vLLM to the native engine, since it has no device.") }}{{ end -}}
{{- else if hasPrefix "cuda" (get $running "device") -}}
  {{- $reason = "it already runs that engine" -}}
{{- else if include "paceline.engine.nativeSetting" . -}}
  {{- $reason = printf "%s needs that engine" (include "paceline.engine.nativeSetting" .) -}}
{{- else if .values.digest -}}
  {{- $reason = "its image is pinned" -}}
{{- else if include "paceline.isBlindUpgrade" .root -}}
  {{- $reason = "Helm cannot look up whether it already runs that engine" -}}
{{- else -}}
  {{- include "paceline.engine.useVllm" . -}}
{{- end -}}
{{- with $reason -}}
  {{- $remedy := "For vLLM, set its config.engine.name to vllm." -}}
  {{- include "paceline.note" (list $ (printf "runs the native engine, which is slow on a GPU, since %s. %s" . $remedy)) -}}
{{- end -}}
{{- end }}

{{- define "paceline.engine.useVllm" -}}
{{- $_ := mergeOverwrite .values.config (dict "engine" (dict "name" "vllm")) -}}
{{- if or (hasKey .live "plan.yaml") (not .values.digest) -}}
  {{- $_ = set . "plan" (dict "drafter" "none") -}}
{{- end -}}
{{- include "paceline.note" (list . "runs vLLM, since it has a device.") -}}
{{- end }}

{{/* A setting that vLLM refuses or ignores, if the pool has one. These are the ones of `paceline serve`. */}}
{{- define "paceline.engine.nativeSetting" -}}
{{- $config := .values.config -}}
{{- $found := include "paceline.vllm.refusedSetting" . -}}
{{- range $key, $_ := pick ($config.engine | default dict) "deterministic" "device" "kv_max_bytes" "numerics" "row_tile" -}}
  {{- $found = printf "config.engine.%s" $key -}}
{{- end -}}
{{- range $key, $_ := pick $config "step_tokens" "target_itl_ms" }}{{ $found = printf "config.%s" $key }}{{ end -}}
{{ $found }}
{{- end }}
