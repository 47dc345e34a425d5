{{- /* Refuses malformed values that are in effect, and renders nothing. */ -}}
{{- $values := include "paceline.given" . | fromJson -}}
{{- range $path, $_ := include "paceline.unused" . | fromJson }}{{ $_ := unset $values $path }}{{ end -}}
{{- include "paceline.formats.check" (list . $values) -}}
