{{/* The rollout strategy of a unit. */}}

{{/* Not empty if a rollout starts a pod before it stops one. Kubernetes does so unless it is told otherwise. */}}
{{- define "paceline.rollout.surges" -}}
{{- $strategy := .values.strategy -}}
{{- $isZero := toString ($strategy.rollingUpdate).maxSurge | regexMatch "^0%?$" -}}
{{- if not (or $isZero (eq $strategy.type "Recreate")) }}true{{ end -}}
{{- end }}

{{- define "paceline.rollout.check" -}}
{{- $strategy := .values.strategy -}}
{{- $keepsAll := toString ($strategy.rollingUpdate).maxUnavailable | regexMatch "^0%?$" -}}
{{- if and $keepsAll (ne $strategy.type "Recreate") (not (include "paceline.rollout.surges" .)) -}}
  {{- fail (printf "%s.strategy.rollingUpdate.maxUnavailable: expected 1 or more, as maxSurge is 0; got 0; set both" .field) -}}
{{- end -}}
{{- end }}

{{- define "paceline.rollout.noteSpareDevice" -}}
{{- if and .values.device (include "paceline.rollout.surges" .) -}}
  {{- $need := eq (int .devices) 1 | ternary "a spare GPU" (printf "%v spare GPUs on one node" .devices) -}}
  {{- $remedy := "Otherwise set its strategy.rollingUpdate to {maxSurge: 0, maxUnavailable: 1}." -}}
  {{- include "paceline.note" (list . (printf "needs %s for an upgrade, which starts a pod before it stops one. %s" $need $remedy)) -}}
{{- end -}}
{{- end }}
