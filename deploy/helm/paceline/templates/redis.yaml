{{- if eq .Values.redis.mode "trial" }}
{{- with dict "root" $ "name" (printf "%s-redis" (include "paceline.name" $)) "component" "redis" "values" .Values.redis }}
apiVersion: apps/v1
kind: StatefulSet
{{ include "paceline.metadata" . }}
spec:
  serviceName: {{ .name }}
  replicas: 1
  selector:
    matchLabels: {{- include "paceline.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "paceline.selector" . | nindent 8 }}
    spec:
      {{- include "paceline.pod" . | nindent 6 }}
      serviceAccountName: {{ include "paceline.name" $ }}
      containers:
        - name: redis
          image: {{ .values.image }}
          {{- include "paceline.confined" . | nindent 10 }}
          command: [valkey-server, --bind, $(POD_IP), --requirepass, $(REDIS_PASSWORD), --save, "",
            --maxmemory, {{ int .values.memoryMib }}mb, --maxmemory-policy, allkeys-lru, --lazyfree-lazy-eviction, "yes"]
          env: {{- include "paceline.env" . | nindent 12 }}
          ports:
            - {name: redis, containerPort: 6379}
          readinessProbe:
            tcpSocket: {port: 6379}
          {{- $memory := printf "%dMi" (add 128 (div (mul .values.memoryMib 3) 2)) }}
          resources: {requests: {cpu: 250m, memory: {{ $memory }}}, limits: {memory: {{ $memory }}}}
---
apiVersion: v1
kind: Service
{{ include "paceline.metadata" . }}
spec:
  clusterIP: None
  selector: {{- include "paceline.selector" . | nindent 4 }}
  ports:
    - {name: redis, port: 6379}
{{- end }}
{{- end }}
