{{/* The replica counts of a unit. */}}

{{/* Completes a worker pool's `scaling`. Its own values come first, then those of `pool`, then the planned ones. */}}
{{- define "paceline.scaling.resolve" -}}
{{- $scaling := .values.scaling -}}
{{- $planned := $scaling.planned | default dict -}}
{{- $_ := set $scaling "max" (coalesce $scaling.max $planned.max 8) -}}
{{- $_ = set $scaling "sessions" (coalesce $scaling.sessions $planned.sessions) -}}
{{- if kindIs "invalid" $scaling.replicas }}{{ $_ = set $scaling "replicas" 1 }}{{ end -}}
{{- if and (ne $scaling.owner "fixed") (lt (int $scaling.max) (int $planned.max)) -}}
  {{- include "paceline.note" (list . (printf "has a scaling.max of %v, below the planned %v." $scaling.max $planned.max)) -}}
{{- end -}}
{{- end }}

{{- define "paceline.scaling.check" -}}
{{- $scaling := .values.scaling -}}
{{- if gt (int $scaling.min) (int $scaling.max) -}}
  {{- fail (printf "%s.scaling.min: expected at most scaling.max, %v; got %v; set both" .field $scaling.max $scaling.min) -}}
{{- end -}}
{{- if and (has $scaling.owner (list "hpa" "keda")) (not $scaling.min) -}}
  {{- fail (printf "%s.scaling.min: expected 1 or more, since %s reads the pods' metrics; got 0" .field $scaling.owner) -}}
{{- end -}}
{{- end }}

{{/* Fails if the autoscaler would refuse a pool's limits. Takes a list of its unit and the autoscaler's final goals. */}}
{{- define "paceline.scaling.checkGoals" -}}
{{- $side := printf "%ss" (first .).component -}}
{{- $limits := get (last .) $side -}}
{{- if gt (int $limits.min) (int $limits.max) -}}
  {{- $problem := printf "expected a min of at most the max, %v; got %v" $limits.max $limits.min -}}
  {{- fail (printf "autoscaler.config.goals.%s: %s; set both in %s.scaling instead" $side $problem (first .).field) -}}
{{- end -}}
{{- end }}
