{{- /* Ingress rules by component. Probes come from the node, which policies never block. */}}
{{- define "paceline.peer" -}}
{{ dict "podSelector" (dict "matchLabels" (include "paceline.selector" (dict "root" (first .) "component" (last .)) | fromYaml)) | toJson }}
{{- end }}

{{- define "paceline.allowed" -}}
{{- $policy := .Values.networkPolicy -}}
{{- $release := include "paceline.peer" (list . "") -}}
{{- $routers := include "paceline.peer" (list . "router") -}}
{{- $scrapers := append $policy.scrapers (include "paceline.peer" (list . "autoscaler") | fromJson) | toJson -}}
verifier:
  - {from: [{{ $routers }}], ports: [{port: 9000}]}
  - {from: {{ $scrapers }}, ports: [{port: 9001}]}
draft:
  - {from: [{{ $routers }}, {{ include "paceline.peer" (list . "verifier") }}], ports: [{port: 9000}]}
  - {from: {{ $scrapers }}, ports: [{port: 9001}]}
{{- if eq (include "paceline.state.mode" .) "bundled" }}
state:
  - {from: [{{ $routers }}], ports: [{port: 6379}]}
{{- end }}
{{- if include "paceline.cache.isBundled" . }}
redis:
  - {from: [{{ $release }}], ports: [{port: 6379}]}
{{- end }}
{{- if .Values.jaeger.enabled }}
jaeger:
  - {from: [{{ $release }}], ports: [{port: 4317}]}
{{- end }}
{{- if (.Values.learn).enabled }}
learner: []
{{- end }}
autoscaler:
  - {from: {{ $scrapers }}, ports: [{port: 9001}]}
  - {from: [{{ $routers }}], ports: [{port: 9001}]}
router:
  - {from: {{ toJson $policy.clients }}, ports: [{port: 8000}, {port: 9000}]}
  - {from: {{ $scrapers }}, ports: [{port: 8000}]}
  - {from: [{{ include "paceline.peer" (list . "test") }}], ports: [{port: 8000}]}
  - {from: [{{ $routers }}], ports: [{port: 9002}]}
{{- if eq .Values.router.mode "rayservice" }}
  - {from: [{{ $routers }}, {{ include "paceline.peer" (list . "ray-head") }}]}
ray-head:
  - {from: [{{ $routers }}]}
  - from: [{namespaceSelector: {}, podSelector: {matchLabels: {app.kubernetes.io/component: kuberay-operator}}}]
    ports: [{port: 8265}]
{{- end }}
{{- end }}

{{- if .Values.networkPolicy.enabled }}
{{- range $component, $rules := include "paceline.allowed" . | fromYaml }}
{{- $unit := dict "root" $ "name" (printf "%s-%s" (include "paceline.name" $) $component) "component" $component }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "paceline.metadata" $unit }}
spec:
  podSelector:
    matchLabels: {{- include "paceline.selector" $unit | nindent 6 }}
  policyTypes: [Ingress]
  ingress: {{- toYaml $rules | nindent 4 }}
{{- end }}
{{- end }}
