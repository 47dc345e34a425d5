{{/* What the two Redis servers have in common: the cache's (`redis` in the values) and the state's (`state`). */}}

{{/* Not empty if the chart runs the cache's server. Takes the chart's context. */}}
{{- define "paceline.cache.isBundled" -}}
{{- if has .Values.redis.mode (list "bundled" "trial") }}true{{ end -}}
{{- end }}

{{/* The start of a server's pod spec. Takes its unit, which runs where the routers do unless its values say otherwise. */}}
{{- define "paceline.redis.pod" -}}
{{- $values := deepCopy .values -}}
{{- if ne $values.mode "trial" -}}
  {{- range $key, $value := pick .root.Values.router "nodeSelector" "tolerations" "priorityClassName" -}}
    {{- $_ := set $values $key (get $values $key | default $value) -}}
  {{- end -}}
{{- end -}}
{{ include "paceline.pod" (dict "root" .root "component" .component "values" $values) }}
serviceAccountName: {{ include "paceline.name" .root }}
{{- end }}

{{/*
The Secret and key with a bundled server's password, as JSON. Takes a list of the chart's context and the key.

The chart generates a password that `existingSecret` lacks. Without lookups that would change whenever the chart is
rendered, so both servers then use redis-password.
*/}}
{{- define "paceline.redis.password" -}}
{{- $root := first . -}}
{{- $key := last . -}}
{{- $name := include "paceline.secret" $root -}}
{{- if not $root.Values.existingSecret -}}
{{- else if include "paceline.isBlindUpgrade" $root -}}
  {{- $key = "redis-password" -}}
{{- else if not (lookup "v1" "Secret" $root.Release.Namespace $name | dig "data" $key "") -}}
  {{- $name = printf "%s-passwords" (include "paceline.name" $root) -}}
{{- end -}}
{{ dict "name" $name "key" $key | toJson }}
{{- end }}

{{/*
The variables PREFIX_URL and, for a bundled server, PREFIX_PASSWORD. Takes a dict of `root`, `prefix`, the server's
`values`, their `field`, and the bundled server's `service` and `passwordKey`.
*/}}
{{- define "paceline.redis.env" -}}
{{- if eq .values.mode "external" }}
{{- $problem := printf "%s.urlSecret: expected a Secret's name, as %s.mode is external" .field .field }}
- name: {{ .prefix }}_URL
  valueFrom: {secretKeyRef: {name: {{ required $problem .values.urlSecret | quote }}, key: url}}
{{- else if ne .values.mode "none" }}
- name: {{ .prefix }}_PASSWORD
  valueFrom: {secretKeyRef: {{ include "paceline.redis.password" (list .root .passwordKey) }}}
- name: {{ .prefix }}_URL
  value: redis://:$({{ .prefix }}_PASSWORD)@{{ include "paceline.name" .root }}-{{ .service }}:6379
{{- end }}
{{- end }}

{{/* Takes a list of the chart's context and the Service's suffix. */}}
{{- define "paceline.cache.env" -}}
{{- $server := dict "prefix" "REDIS" "field" "redis" "service" (last .) "passwordKey" "redis-password" -}}
{{ include "paceline.redis.env" (set (set $server "root" (first .)) "values" (first .).Values.redis) }}
{{- end }}

{{/* Takes the chart's context. */}}
{{- define "paceline.state.env" -}}
{{- $server := dict "prefix" "STATE_REDIS" "field" "state" "service" "state" "passwordKey" "state-password" -}}
{{ include "paceline.redis.env" (set (set $server "root" .) "values" (include "paceline.state.values" . | fromJson)) }}
{{- end }}
