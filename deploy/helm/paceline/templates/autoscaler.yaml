{{- define "paceline.autoscaler.config" -}}
{{- $tls := .root.Values.router.tlsSecret -}}
host: ${POD_IP}
lease: {{ .name }}
metrics_token_file: /etc/paceline/secrets/metrics-token
router_metrics: http{{ if $tls }}s{{ end }}://{{ include "paceline.name" .root }}-routers:8000/metrics
{{- if $tls }}
router_ca_file: /etc/paceline/ingress/tls.crt
router_name: {{ include "paceline.serverName" .root }}
{{- end }}
{{- range .pools }}
{{ .component }}s: {deployment: {{ .name }}, metrics: "http://{{ .name }}:9001/metrics"}
{{- end }}
{{- if eq (len .otherDrafts) 1 }}
drafts: {metrics: "http://{{ first .otherDrafts }}:9001/metrics"}
{{- end }}
goals:
  {{- range .pools }}
  {{- $gpus := empty .vllm | ternary dict (dict "gpus" .devices) }}
  {{ .component }}s: {{ pick .values.scaling "min" "max" | merge $gpus | toJson }}
  {{- end }}
{{ include "paceline.telemetry" . }}
{{- end }}

{{/* The autoscaler discovers ready pods through DNS, so it needs no access to pods. */}}
{{- define "paceline.autoscaler.rules" -}}
- apiGroups: [apps]
  resources: [deployments/scale]
  resourceNames: [{{ range .pools }}{{ .name }}, {{ end }}]
  verbs: [get, update]
- {apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [{{ .name }}], verbs: [get, update, delete]}  # to set its owner
- {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [create]}
- {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list]}
- {apiGroups: [""], resources: [events], verbs: [create]}
{{- end }}

{{- $pools := dict }}
{{- $otherDrafts := list }}
{{- range include "paceline.pools" . | fromJsonArray }}
{{- if eq .values.scaling.owner "autoscaler" }}
{{- if hasKey $pools .component }}{{ fail (printf "%ss: expected the autoscaler to own one pool, got several" .component) }}{{ end }}
{{- $_ := set $pools .component . }}
{{- else if eq .component "draft" }}
{{- $otherDrafts = append $otherDrafts .name }}
{{- end }}
{{- end }}
{{- if or (and $pools (not $pools.verifier)) (eq .Values.router.scaling.owner "autoscaler") }}
{{- fail "scaling.owner: expected the autoscaler to own a pool of verifiers, optionally one of draft workers, and no routers" }}
{{- end }}
{{- if $pools }}
{{- include "paceline.resources.check" (list "autoscaler" .Values.autoscaler.resources) }}
{{- with dict "root" $ "name" (printf "%s-autoscaler" (include "paceline.name" $)) "component" "autoscaler" "values" .Values.autoscaler "pools" $pools "otherDrafts" (empty $pools.draft | ternary $otherDrafts list) }}
{{- $config := mergeOverwrite (include "paceline.autoscaler.config" . | fromYaml) .values.config }}
{{- range $pools }}{{ include "paceline.scaling.checkGoals" (list . $config.goals) }}{{ end }}
{{- $config = toYaml $config }}
apiVersion: apps/v1
kind: Deployment
{{ include "paceline.metadata" . }}
spec:
  replicas: {{ .values.replicas }}
  selector:
    matchLabels: {{- include "paceline.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "paceline.selector" . | nindent 8 }}
      annotations: {checksum/config: {{ sha256sum $config | quote }}}
    spec:
      {{- include "paceline.pod" . | nindent 6 }}
      serviceAccountName: {{ .name }}
      containers:
        - name: autoscaler
          {{- include "paceline.container" . | nindent 10 }}
          command: [python, -m, paceline.autoscaler, --config, /etc/paceline/config/config.yaml]
          resources: {{ toJson .values.resources }}
          env:
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
          ports:
            - {name: admin, containerPort: 9001}
          startupProbe: {httpGet: {path: /healthz, port: 9001}, timeoutSeconds: 5, periodSeconds: 2, failureThreshold: 150}
          livenessProbe: {httpGet: {path: /healthz, port: 9001}, timeoutSeconds: 5, {{ include "paceline.livenessTiming" . }}}
          readinessProbe: {httpGet: {path: /healthz, port: 9001}, timeoutSeconds: 5}
          volumeMounts:
            - {name: config, mountPath: /etc/paceline/config, readOnly: true}
            - {name: secrets, mountPath: /etc/paceline/secrets, readOnly: true}
            {{- if $.Values.router.tlsSecret }}
            - {name: ingress, mountPath: /etc/paceline/ingress, readOnly: true}
            {{- end }}
      volumes:
        - {name: config, configMap: {name: {{ .name }}}}
        - name: secrets
          secret: {secretName: {{ include "paceline.secret" $ }}, defaultMode: 288, items: [{key: metrics-token, path: metrics-token}]}
        {{- with $.Values.router.tlsSecret }}
        - {name: ingress, secret: {secretName: {{ . }}, items: [{key: tls.crt, path: tls.crt}]}}
        {{- end }}
---
apiVersion: v1
kind: ConfigMap
{{ include "paceline.metadata" . }}
data:
  config.yaml: | {{- nindent 4 $config }}
---
apiVersion: v1
kind: Service  # resolves to the ready routers only: the autoscaler assumes that a silent router is as busy as the rest
{{ include "paceline.metadata" (dict "root" $ "name" (printf "%s-routers" (include "paceline.name" $)) "component" "autoscaler") }}
spec:
  clusterIP: None
  selector: {{- include "paceline.selector" (dict "root" $ "component" "router") | nindent 4 }}
---
apiVersion: v1
kind: Service  # resolves to all replicas, so that routers find the leader for `paceline status`
{{ include "paceline.metadata" . }}
spec:
  clusterIP: None
  selector: {{- include "paceline.selector" . | nindent 4 }}
---
{{ include "paceline.account" (set . "rules" (include "paceline.autoscaler.rules" . | fromYamlArray)) }}
{{- end }}
{{- end }}
