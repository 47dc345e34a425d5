{{/*
The reasons why given values have no effect, as JSON by path. Takes the chart's context. A value of `pool` that only
some pools override is listed as "PATH in POOL". The rules are in _unused_rules.tpl.
*/}}
{{- define "paceline.unused" -}}
{{- $units := include "paceline.pools" . | fromJsonArray -}}
{{- $rules := include "paceline.unused.releaseRules" . -}}
{{- range $units -}}
  {{- $_ := set . "root" $ -}}
  {{- $_ = set . "rules" (include "paceline.unused.poolRules" .) -}}
  {{- $_ = set . "overrides" (include "paceline.unused.configOverrides" .) -}}
{{- end -}}
{{- $unused := dict -}}
{{- range $path, $_ := include "paceline.given" . | fromJson -}}
  {{- if hasPrefix "pool." $path -}}
    {{- $_ := merge $unused (include "paceline.unused.shared" (list $path $units) | fromJson) -}}
  {{- else -}}
    {{- with include "paceline.unused.reason" (list $path $rules) }}{{ $_ := set $unused $path . }}{{ end -}}
  {{- end -}}
{{- end -}}
{{- range $unit := $units -}}
  {{- range $path, $value := include "paceline.leaves" .given | fromJson -}}
    {{- $reason := include "paceline.unused.reason" (list $path (print $unit.rules $unit.overrides)) -}}
    {{- if and $reason (not (kindIs "invalid" $value)) }}{{ $_ := set $unused (printf "%s.%s" $unit.field $path) $reason }}{{ end -}}
  {{- end -}}
{{- end -}}
{{ toJson $unused }}
{{- end }}

{{/* The entries for one value of `pool`, as JSON. Takes a list of its path and all pools' units. */}}
{{- define "paceline.unused.shared" -}}
{{- $path := first . -}}
{{- $key := trimPrefix "pool." $path -}}
{{- $reasons := list -}}
{{- $overridden := dict -}}
{{- range last . -}}
  {{- $reason := include "paceline.unused.reason" (list $key .rules) -}}
  {{- if not $reason -}}
    {{- $reason = include "paceline.unused.reason" (list $key (print .overrides (include "paceline.unused.ownOverrides" .))) -}}
    {{- if $reason }}{{ $_ := set $overridden (printf "%s in %s" $path .field) $reason }}{{ end -}}
  {{- end -}}
  {{- $reasons = append $reasons $reason -}}
{{- end -}}
{{ has "" $reasons | ternary $overridden (dict $path (uniq $reasons | join "; ")) | toJson }}
{{- end }}

{{/* The reason of the first rule that covers a value, if any. Takes a list of its path and the rules. */}}
{{- define "paceline.unused.reason" -}}
{{- $path := printf "%s." (first .) -}}
{{- $found := "" -}}
{{- range last . | splitList "\n" | compact -}}
  {{- $rule := splitn ": " 2 . -}}
  {{- range splitList " " $rule._0 -}}
    {{- if and (not $found) (hasPrefix (printf "%s." .) $path) }}{{ $found = $rule._1 }}{{ end -}}
  {{- end -}}
{{- end -}}
{{ $found }}
{{- end }}
