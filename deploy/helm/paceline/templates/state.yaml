{{- $state := include "paceline.state.values" . | fromJson }}
{{- if eq $state.mode "bundled" }}
{{- with dict "root" $ "name" (printf "%s-state" (include "paceline.name" $)) "component" "state" "values" $state }}
{{- include "paceline.state.checkVolume" . }}
apiVersion: apps/v1
kind: StatefulSet
{{ include "paceline.metadata" . }}
spec:
  serviceName: {{ .name }}
  replicas: 1
  podManagementPolicy: Parallel  # otherwise an upgrade cannot replace a pod that never became ready
  selector:
    matchLabels: {{- include "paceline.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "paceline.selector" . | nindent 8 }}
    spec:
      {{- include "paceline.redis.pod" . | nindent 6 }}
      containers:
        - name: redis
          image: {{ $.Values.redis.image }}
          {{- include "paceline.confined" . | nindent 10 }}
          terminationMessagePolicy: FallbackToLogsOnError
          command: [valkey-server, --bind, $(POD_IP), 127.0.0.1, --requirepass, $(REDISCLI_AUTH), --dir, /data/, --save, "",
            --appendonly, "yes", --appendfsync, everysec, --maxmemory, {{ int .values.memoryMib }}mb, --maxmemory-policy, noeviction]
          env:
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: REDISCLI_AUTH
              valueFrom: {secretKeyRef: {{ include "paceline.redis.password" (list $ "state-password") }}}
          ports:
            - {name: redis, containerPort: 6379}
          {{- /* DBSIZE fails while the data is loading. PING also fails with a full disk, when reads still work. */}}
          {{- $probe := "exec: {command: [valkey-cli, -e, DBSIZE]}, timeoutSeconds: 5" }}
          startupProbe: { {{- $probe }}, periodSeconds: 1, failureThreshold: 1800}
          readinessProbe: { {{- $probe }}, periodSeconds: 5}
          livenessProbe: { {{- $probe }}, {{ include "paceline.livenessTiming" . }}}
          resources:
            requests: {cpu: 100m, memory: {{ add .values.memoryMib 128 }}Mi}
            limits: {memory: {{ mul .values.memoryMib 2 | add 256 }}Mi}  # the process that rewrites the file may copy every page
          volumeMounts:
            - {name: data, mountPath: /data}
  volumeClaimTemplates:  # Kubernetes keeps the claim when the StatefulSet is deleted
    - metadata: {name: data}
      spec: {{- include "paceline.worker.claim" (merge (dict "shared" false) .values) | nindent 8 }}
---
apiVersion: v1
kind: Service  # has a cluster IP, because clients would cache a pod's address for 30 s after a restart
{{ include "paceline.metadata" . }}
spec:
  selector: {{- include "paceline.selector" . | nindent 4 }}
  ports:
    - {name: redis, port: 6379}
---
{{ include "paceline.disruptionBudget" . }}
{{- end }}
{{- end }}
