{{/* Both templates take the routers' unit. */}}

{{/* The most restrictive access mode among the audit claims, or nothing if it is unknown or there is no claim. */}}
{{- define "paceline.audit.accessMode" -}}
{{- $modes := list -}}
{{- if and .values.auditAnchorsClaim (not .values.auditClaim) -}}
{{- fail "router.auditClaim: expected a claim for the log, as router.auditAnchorsClaim is set" -}}
{{- end -}}
{{- range list .values.auditClaim .values.auditAnchorsClaim | compact -}}
{{- $own := list $.values.auditAccessMode | compact -}}
{{- if not $own -}}
{{- $own = dig "spec" "accessModes" list (lookup "v1" "PersistentVolumeClaim" $.root.Release.Namespace .) -}}
{{- end -}}
{{- if not (has "ReadWriteMany" $own) }}{{ $modes = concat $modes $own }}{{ end -}}
{{- end -}}
{{- if has "ReadWriteOncePod" $modes -}}
{{- if or (ne .values.mode "deployment") (ne .values.scaling.owner "fixed") (gt (int .values.scaling.replicas) 1) -}}
{{- fail "router.auditClaim: expected ReadWriteOnce or ReadWriteMany for more than one router; got ReadWriteOncePod" -}}
{{- end -}}
ReadWriteOncePod
{{- else if has "ReadWriteOnce" $modes -}}
ReadWriteOnce
{{- end -}}
{{- end }}

{{/* The routers' values as JSON, with an affinity that keeps them on one node if a claim is ReadWriteOnce. */}}
{{- define "paceline.audit.colocated" -}}
{{- $values := deepCopy .values -}}
{{- if eq .accessMode "ReadWriteOnce" -}}
{{- include "paceline.colocate" (list $values (include "paceline.selector" . | fromYaml)) -}}
{{- end -}}
{{ toJson $values }}
{{- end }}
