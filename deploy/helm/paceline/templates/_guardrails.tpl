{{/* The checks of `paceline guardrails check` that span several fields. values.schema.json has the others. */}}
{{- define "paceline.guardrails.check" -}}
{{- $book := . | default dict -}}
{{- $names := list -}}
{{- range $index, $rule := $book.rules -}}
{{- $path := printf "router.guardrails.rules.%d" $index -}}
{{- range $action, $field := dict "cap_k" "k" "other_drafter" "instead" -}}
{{- if ne (eq (toString $rule.action) $action) (not (empty (get $rule $field))) -}}
{{- fail (printf "%s: expected `%s` with the action %s, and with no other" $path $field $action) -}}
{{- end -}}
{{- end -}}
{{- if and (eq .signal "tokens_per_round") (le (float64 .limit) 1.0) -}}
{{- fail (printf "%s.limit: expected more than 1, because a round without drafts yields one token; got %v" $path .limit) -}}
{{- end -}}
{{- if and (not (has .signal (list "tokens_per_round" "latency" "spending"))) (ge (float64 .limit) 1.0) -}}
{{- fail (printf "%s.limit: expected less than 1, because %s is a fraction; got %v" $path .signal .limit) -}}
{{- end -}}
{{- if has .name $names }}{{ fail (printf "%s.name: expected a unique name; got %s again" $path .name) }}{{ end -}}
{{- $names = append $names .name -}}
{{- end -}}
{{- $models := list -}}
{{- range $book.canaries }}{{ $models = concat $models (list .candidate .incumbent) }}{{ end -}}
{{- if ne (len $models) (len (uniq $models)) -}}
{{- fail "router.guardrails.canaries: expected each model at most once" -}}
{{- end -}}
{{- if and (or $names $models (eq (keys $book | join ",") "format_version")) (not (hasKey $book "version")) -}}
{{- fail "router.guardrails.version: expected a label for the rules, which traces and audit records will name" -}}
{{- end -}}
{{- end }}
