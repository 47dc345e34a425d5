{{- /*
The cache's server. Up to 0.6 it also held the budgets, without persistence, and new routers copy them from it. So an
upgrade must not restart it: `trial` renders the pod of those releases, and a partition holds back any other change.
*/}}
{{- if include "paceline.cache.isBundled" . }}
{{- with dict "root" $ "name" (printf "%s-redis" (include "paceline.name" $)) "component" "redis" "values" .Values.redis }}
{{- $isTrial := eq .values.mode "trial" }}
{{- $memoryMib := 1024 }}
{{- range include "paceline.pools" $ | fromJsonArray }}
{{- if and (eq .component "verifier") .values.device (not $isTrial) }}{{ $memoryMib = 4096 }}{{ end }}
{{- end }}
{{- $memoryMib = .values.memoryMib | default $memoryMib | int }}
apiVersion: apps/v1
kind: StatefulSet
{{ include "paceline.metadata" . }}
spec:
  serviceName: {{ .name }}
  replicas: 1
  {{- $version := lookup "apps/v1" "StatefulSet" $.Release.Namespace .name | dig "metadata" "labels" "app.kubernetes.io/version" "" }}
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: {{ regexMatch `^0\.[0-6]\.` $version | ternary 1 0 }}}}
  selector:
    matchLabels: {{- include "paceline.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "paceline.selector" . | nindent 8 }}
    spec:
      {{- include "paceline.redis.pod" . | nindent 6 }}
      containers:
        - name: redis
          image: {{ .values.image }}
          {{- include "paceline.confined" . | nindent 10 }}
          command: [valkey-server, --bind, $(POD_IP), --requirepass, $(REDIS_PASSWORD), --save, "",
            --maxmemory, {{ $memoryMib }}mb, --maxmemory-policy, allkeys-lru, --lazyfree-lazy-eviction, "yes"
            {{- if not $isTrial }}, --maxmemory-samples, "64"{{ end }}]
          env:
            {{- include "paceline.podEnv" . | nindent 12 }}
            {{- include "paceline.cache.env" (list $ "redis") | trim | nindent 12 }}
          ports:
            - {name: redis, containerPort: 6379}
          readinessProbe:
            tcpSocket: {port: 6379}
          {{- if not $isTrial }}
            periodSeconds: 2
          terminationMessagePolicy: FallbackToLogsOnError
          {{- end }}
          {{- $memory := printf "%dMi" (add 128 (div (mul $memoryMib 3) 2)) }}
          resources: {requests: {cpu: 250m, memory: {{ $memory }}}, limits: {memory: {{ $memory }}}}
---
apiVersion: v1
kind: Service  # governs the StatefulSet; pods of 0.6 connect through it
{{ include "paceline.metadata" . }}
spec:
  clusterIP: None
  selector: {{- include "paceline.selector" . | nindent 4 }}
  ports:
    - {name: redis, port: 6379}
---
apiVersion: v1
kind: Service  # has a cluster IP, because clients would cache a pod's address for 30 s after a restart
{{ include "paceline.metadata" (dict "root" $ "name" (printf "%s-cache" (include "paceline.name" $)) "component" .component) }}
spec:
  selector: {{- include "paceline.selector" . | nindent 4 }}
  ports:
    - {name: redis, port: 6379}
{{- end }}
{{- end }}
