{{- define "paceline.monitoring.metadata" -}}
{{ include "paceline.metadata" (dict "root" .) }}
    {{- with .Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
{{- end }}

{{- if .Values.monitoring.enabled }}
{{- $token := dict "credentials" (dict "name" (include "paceline.secret" .) "key" "metrics-token") | toJson }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
{{ include "paceline.monitoring.metadata" . }}
spec:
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
  selector:
    matchLabels: {{- include "paceline.selector" (dict "root" $) | nindent 6 }}
  podMetricsEndpoints:
    - {port: admin, authorization: {{ $token }}}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "paceline.monitoring.metadata" . }}
spec: {{- .Files.Get "files/alerts.yaml" | nindent 2 }}
---
apiVersion: v1
kind: ConfigMap
{{ include "paceline.monitoring.metadata" . }}
    grafana_dashboard: "1"
data:
  paceline.json: {{ .Files.Get "files/dashboard.json" | fromJson | toJson | quote }}
{{- end }}
