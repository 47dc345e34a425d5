{{- if .Values.jaeger.enabled }}
{{- with dict "root" $ "name" (printf "%s-jaeger" (include "paceline.name" $)) "component" "jaeger" "values" .Values.jaeger }}
apiVersion: apps/v1
kind: Deployment
{{ include "paceline.metadata" . }}
spec:
  replicas: 1
  selector:
    matchLabels: {{- include "paceline.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "paceline.selector" . | nindent 8 }}
    spec:
      {{- include "paceline.pod" . | nindent 6 }}
      serviceAccountName: {{ include "paceline.name" $ }}
      volumes:
        - {name: config, configMap: {name: {{ .name }}}}
      containers:
        - name: jaeger
          image: {{ .values.image }}
          {{- include "paceline.confined" . | nindent 10 }}
          terminationMessagePolicy: FallbackToLogsOnError
          args: [--config, /etc/jaeger/config.yaml]
          volumeMounts:
            - {name: config, mountPath: /etc/jaeger, readOnly: true}
          ports:
            - {name: otlp, containerPort: 4317}
            - {name: query, containerPort: 16686}
          readinessProbe:
            tcpSocket: {port: 4317}
          resources: {requests: {cpu: 100m, memory: 1Gi}, limits: {memory: 2Gi}}
---
apiVersion: v1
kind: ConfigMap
{{ include "paceline.metadata" . }}
data:
  config.yaml: | {{- $.Files.Get "files/jaeger.yaml" | nindent 4 }}
---
apiVersion: v1
kind: Service
{{ include "paceline.metadata" . }}
spec:
  selector: {{- include "paceline.selector" . | nindent 4 }}
  ports:
    - {name: otlp, port: 4317}
    - {name: query, port: 16686}
{{- end }}
{{- end }}
