{{/* Not empty if a unit may have one pod, and its disruption budget lets a drain evict that. Takes its values. */}}
{{- define "paceline.isUnprotected" -}}
{{- $isFixed := and (eq .scaling.owner "fixed") (ne (.mode | default "") "rayservice") -}}
{{- $least := $isFixed | ternary .scaling.replicas (max .scaling.min 1) | int -}}
{{- if and (eq $least 1) .disruptions }}true{{ end -}}
{{- end }}

{{/* For Helm's notes, a line for each such unit whose loss clients notice. Takes the chart's context. */}}
{{- define "paceline.singlePods" -}}
{{- if include "paceline.isUnprotected" .Values.router }}
  - router: connections are refused
{{- end }}
{{- range include "paceline.pools" . | fromJsonArray }}
{{- if and (eq .component "verifier") (include "paceline.isUnprotected" .values) }}
  - {{ .field }}: requests for its model get 503
{{- end }}
{{- end }}
{{- $state := include "paceline.state.values" . | fromJson }}
{{- if and (eq $state.mode "bundled") $state.disruptions }}
  - state: stored conversations are unavailable; only an external server can have replicas
{{- end }}
{{- end }}
