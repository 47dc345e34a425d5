{{- define "paceline.monitoring.metadata" -}}
{{ include "paceline.metadata" (dict "root" .) }}
    {{- with .Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
{{- end }}

{{/* The alert rules, restricted to this release's series so that a healthy release cannot hide another's outage. */}}
{{- define "paceline.monitoring.rules" -}}
{{- $file := .Files.Get "files/alerts.yaml" | fromYaml -}}
{{- $scope := printf "namespace=%q, app_kubernetes_io_instance=%q" .Release.Namespace .Release.Name -}}
{{- range $file.groups -}}
{{- range .rules -}}
{{- $scoped := regexReplaceAll `\bpaceline_\w+` .expr (printf "${0}{%s}" $scope) | replace "}{" ", " -}}
{{- $_ := set . "expr" $scoped -}}
{{- $_ = merge .labels (dict "namespace" $.Release.Namespace "app_kubernetes_io_instance" $.Release.Name) -}}
{{- end -}}
{{- end -}}
{{ toYaml $file }}
{{- end }}

{{- if .Values.monitoring.enabled }}
{{- $token := dict "credentials" (dict "name" (include "paceline.secret" .) "key" "metrics-token") | toJson }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
{{ include "paceline.monitoring.metadata" . }}
spec:
  podTargetLabels: [app.kubernetes.io/instance]
  selector:
    matchLabels: {{- include "paceline.selector" (dict "root" $ "component" "router") | nindent 6 }}
  endpoints:
    - port: http
      authorization: {{ $token }}
      {{- with .Values.router.tlsSecret }}
      scheme: https
      tlsConfig: {serverName: {{ include "paceline.serverName" $ }}, ca: {secret: {name: {{ . }}, key: tls.crt}}}
      {{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
{{ include "paceline.monitoring.metadata" . }}
spec:
  jobLabel: app.kubernetes.io/component
  podTargetLabels: [app.kubernetes.io/instance]
  selector:
    matchLabels: {{- include "paceline.selector" (dict "root" $) | nindent 6 }}
  podMetricsEndpoints:
    - {port: admin, authorization: {{ $token }}}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "paceline.monitoring.metadata" . }}
spec: {{- include "paceline.monitoring.rules" . | nindent 2 }}
---
apiVersion: v1
kind: ConfigMap
{{ include "paceline.monitoring.metadata" . }}
    grafana_dashboard: "1"
data:
  paceline.json: {{ .Files.Get "files/dashboard.json" | quote }}
{{- end }}
