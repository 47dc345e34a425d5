{{/* The values that differ from their defaults, as JSON by dotted path. Takes the chart's context. */}}
{{- define "paceline.given" -}}
{{- $defaults := .Files.Get "files/defaults.json" | fromJson | include "paceline.leaves" | fromJson -}}
{{- $given := dict -}}
{{- range $path, $value := omit .Values "global" | include "paceline.leaves" | fromJson -}}
  {{- if not (or (kindIs "invalid" $value) (deepEqual $value (index $defaults $path))) -}}
    {{- $_ := set $given $path $value -}}
  {{- end -}}
{{- end -}}
{{- /* Helm removes a value that is set to null, and these have no meaning without one. */ -}}
{{- range $group, $key := dict "image" "repository" "redis" "image" "jaeger" "image" -}}
{{- if not (get (get $.Values $group) $key) }}{{ $_ := set $given (printf "%s.%s" $group $key) "" }}{{ end -}}
{{- end -}}
{{ toJson $given }}
{{- end }}

{{/* Everything but the maps in a nested map, as JSON by dotted path. */}}
{{- define "paceline.leaves" -}}
{{- $leaves := dict -}}
{{- range $key, $value := . -}}
  {{- if kindIs "map" $value -}}
    {{- range $path, $leaf := include "paceline.leaves" $value | fromJson -}}
      {{- $_ := set $leaves (printf "%s.%s" $key $path) $leaf -}}
    {{- end -}}
  {{- else -}}
    {{- $_ := set $leaves $key $value -}}
  {{- end -}}
{{- end -}}
{{ toJson $leaves }}
{{- end }}
