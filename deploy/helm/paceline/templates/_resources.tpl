{{/* A Kubernetes quantity as a number. */}}
{{- define "paceline.quantity" -}}
{{- $units := dict "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 -}}
{{- $unit := regexFind "[A-Za-z]*$" (toString .) -}}
{{ mulf (toString . | trimSuffix $unit | float64) (get $units $unit | default 1) }}
{{- end }}

{{- define "paceline.mib" -}}
{{ divf (include "paceline.quantity" (. | default 0)) 1048576 | int }}
{{- end }}

{{/* Fails if a limit is below its request, which the API server would refuse. Takes a list of a field and its resources.
The field ends in Resources, or else is their parent. */}}
{{- define "paceline.resources.check" -}}
{{- $resources := last . | default dict -}}
{{- $field := hasSuffix "Resources" (first .) | ternary (first .) (printf "%s.resources" (first .)) -}}
{{- range $name, $limit := $resources.limits -}}
  {{- $request := get ($resources.requests | default dict) $name | default 0 -}}
  {{- if and $limit (lt (include "paceline.quantity" $limit | float64) (include "paceline.quantity" $request | float64)) -}}
    {{- fail (printf "%s.limits.%s: expected at least the request, %v; got %v; set both" $field $name $request $limit) -}}
  {{- end -}}
{{- end -}}
{{- end }}

{{/* Not empty if a worker pool has the memory limit of values.yaml. Takes its unit. */}}
{{- define "paceline.resources.hasDefaultMemory" -}}
{{- if and (eq (toString (.values.resources.limits).memory) "6Gi") (not ((.given.resources).limits).memory) }}true{{ end -}}
{{- end }}

{{/* The memory that every pod of a list of units can count on. */}}
{{- define "paceline.resources.leastMib" -}}
{{- $least := 0 -}}
{{- range . -}}
  {{- $mib := coalesce (.values.resources.limits).memory (.values.resources.requests).memory "6Gi" | include "paceline.mib" | atoi -}}
  {{- $least = min $mib ($least | default $mib) -}}
{{- end -}}
{{ $least }}
{{- end }}
