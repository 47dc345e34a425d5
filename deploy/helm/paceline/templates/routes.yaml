{{- $router := dict "root" $ "name" (printf "%s-router" (include "paceline.name" $)) "component" "router" }}
{{- with .Values.ingress }}
{{- if .host }}
apiVersion: networking.k8s.io/v1
kind: Ingress
{{ include "paceline.metadata" $router }}
  annotations: {{ toJson .annotations }}
spec:
  {{- with .className }}
  ingressClassName: {{ . }}
  {{- end }}
  {{- if .tlsSecret }}
  tls:
    - {hosts: [{{ quote .host }}], secretName: {{ .tlsSecret }}}
  {{- end }}
  rules:
    - host: {{ quote .host }}
      http:
        paths:
          - {path: /, pathType: Prefix, backend: {service: {name: {{ $router.name }}, port: {name: http}}}}
{{- end }}
{{- end }}
{{- with .Values.gateway }}
{{- if .parentRefs }}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
{{ include "paceline.metadata" $router }}
spec:
  parentRefs: {{ toJson .parentRefs }}
  hostnames: {{ toJson .hostnames }}
  rules:
    - timeouts: {request: 0s}  # responses can be long, and the router enforces its own deadline
      backendRefs:
        {{- if .endpointPicker }}
        - {group: inference.networking.k8s.io, kind: InferencePool, name: {{ $router.name }}}
        {{- else }}
        - {name: {{ $router.name }}, port: 8000}
        {{- end }}
{{- else if or .hostnames .grpcHostnames }}
{{- fail "gateway.parentRefs: expected a Gateway for these hostnames, got none" }}
{{- end }}
{{- if .grpcHostnames }}
---
apiVersion: gateway.networking.k8s.io/v1
kind: GRPCRoute
{{ include "paceline.metadata" $router }}
spec:
  parentRefs: {{ toJson .parentRefs }}
  hostnames: {{ toJson .grpcHostnames }}
  rules:
    - matches:
        - method: {service: paceline.v1.GenerationService}
      backendRefs:
        - {name: {{ $router.name }}, port: 9000}
{{- end }}
{{- if .endpointPicker }}
---
apiVersion: inference.networking.k8s.io/v1
kind: InferencePool
{{ include "paceline.metadata" $router }}
spec:
  selector:
    matchLabels: {{- include "paceline.selector" $router | nindent 6 }}
  targetPorts:
    - number: 8000
  endpointPickerRef: {name: {{ .endpointPicker }}, port: {number: 9002}, failureMode: FailOpen}
{{- end }}
{{- end }}
