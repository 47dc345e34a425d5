{{/*
The units of all worker pools, without `root`, as a JSON list. Takes the chart's context. They also have:
  given  those values, without the defaults
  plan   the input of its `plan` container, if it has one
  notes  what the chart decided for it, for Helm's notes
*/}}
{{- define "paceline.pools" -}}
{{- /* Many templates need them, and every lookup is a request to the API server. */ -}}
{{- if not (hasKey . "pacelinePools") -}}
{{- $_ := set . "pacelinePools" (include "paceline.pools.build" .) -}}
{{- end -}}
{{ .pacelinePools }}
{{- end }}

{{- define "paceline.pools.build" -}}
{{- if toString .Values.image.tag | regexMatch `^v?0\.[0-6]\.` -}}
  {{- fail (printf "image.tag: expected 0.7.0 or later, as earlier images cannot read this chart's settings; got %s" .Values.image.tag) -}}
{{- end -}}
{{- $units := dict "verifier" list "draft" list -}}
{{- range $component, $pools := dict "verifier" .Values.verifiers "draft" .Values.drafts -}}
  {{- range $pool, $given := $pools -}}
    {{- if kindIs "map" $given -}}
      {{- $unit := dict "component" $component "pool" $pool "given" $given "devices" 1 "notes" list -}}
      {{- $_ := set $unit "name" (printf "%s-%s-%s" (include "paceline.name" $) $component $pool) -}}
      {{- $_ = set $unit "field" (printf "%ss.%s" $component $pool) -}}
      {{- $_ = set $unit "values" (mergeOverwrite (dict "config" dict) (deepCopy $.Values.pool) (deepCopy $given)) -}}
      {{- $_ = set $unit "root" $ -}}
      {{- include "paceline.formats.checkPool" $unit -}}
      {{- include "paceline.scaling.resolve" $unit -}}
      {{- $_ = set $units $component (append (get $units $component) $unit) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- $all := concat $units.draft $units.verifier -}}
{{- range $units.verifier }}{{ include "paceline.engine.choose" . }}{{ end -}}
{{- range $units.draft }}{{ include "paceline.drafts.configure" (list . $units.verifier) }}{{ end -}}
{{- include "paceline.auto.plan" $units -}}
{{- range $all -}}
  {{- include "paceline.models.check" . -}}
  {{- include "paceline.models.requestDisk" . -}}
  {{- include "paceline.resources.check" (list .field .values.resources) -}}
{{- end -}}
{{- include "paceline.models.shareClaims" (concat $units.verifier $units.draft) -}}
{{- range $all -}}
  {{- include "paceline.rollout.noteSpareDevice" . -}}
  {{- $_ := unset . "root" -}}
{{- end -}}
{{ toJson $all }}
{{- end }}

{{/* Adds a line to Helm's notes. Takes a list of a unit and the text. */}}
{{- define "paceline.note" -}}
{{- $_ := set (first .) "notes" (append (first .).notes (last .) | uniq) -}}
{{- end }}

{{/*
Not empty if the release may be running although Helm cannot see it. Takes the chart's context. Argo CD renders every
upgrade as an installation, but needs `existingSecret`.
*/}}
{{- define "paceline.isBlindUpgrade" -}}
{{- if and (or .Release.IsUpgrade .Values.existingSecret) (not (lookup "v1" "ConfigMap" .Release.Namespace "")) }}true{{ end -}}
{{- end }}
