{{- define "paceline.worker.config" -}}
{{- $redis := ne .root.Values.redis.mode "none" | ternary "${REDIS_URL}" "" -}}
{{- $device := empty .values.device | ternary "cpu" "cuda" -}}
{{- $drafter := .values.drafter -}}
{{- /* A pod's own volume does not outlive it, so packed weights there would only fill the node's disk. */ -}}
{{- $skipsWeightCache := and (eq $device "cpu") (not (and .values.models.claim .values.models.fetch)) -}}
{{ include "paceline.config" . }}
host: ${POD_IP}
port: 9000
admin_host: ${POD_IP}
admin_port: 9001
{{- if eq .component "verifier" }}
engine:
  model: {{ quote .values.model }}
  {{- if not .vllm }}
  device: {{ $device }}
  threads: ${CPUS}
  {{- if $skipsWeightCache }}
  weight_cache_bytes: 0
  {{- end }}
  {{- end }}
projectors: {{ list $drafter.checkpoint | compact | toJson }}
cache:
  redis: {{ quote $redis }}
  {{- with .root.Values.blobs.gib }}
  folder: /blobs/prefixes
  folder_bytes: {{ mul . 900 1048576 }}  # leaves space for compaction
  {{- end }}
{{- else }}
{{- $models := list (empty .values.config.engine | ternary "" "model") (empty $drafter.checkpoint | ternary "" $drafter.kind) | compact }}
engine: {{ if .values.config.engine }}{device: {{ $device }}, threads: "${CPUS}"{{ if $skipsWeightCache }}, weight_cache_bytes: 0{{ end }}}{{ else }}null{{ end }}
{{- if not (or .plan (.values.config.hidden).checkpoint) }}
drafters: {{ concat (list "ngram" "continuation") $models (list "auto") | toJson }}
{{- end }}
continuation: {redis: {{ quote $redis }}}
{{- with $drafter.checkpoint }}
hidden: {checkpoint: {{ quote . }}, target: {{ quote $.values.model }}, device: {{ $device }}, threads: "${CPUS}"}
{{- end }}
{{- end }}
{{- end }}

{{- define "paceline.worker.modelEnv" -}}
{{- $models := .values.models -}}
- {name: HF_HOME, value: /models/huggingface}
{{- if $models.fetch }}
- {name: PACELINE_HOME, value: /models/paceline}
{{- else }}
- {name: HF_HUB_OFFLINE, value: "1"}
- {name: PACELINE_PREPARED_HOME, value: /models/paceline}  # PACELINE_HOME must stay writable, for compiled kernels
{{- end }}
{{- if and .vllm $models.claim $models.fetch }}
{{- include "paceline.vllm.cacheEnv" . | trim | nindent 0 }}
{{- end }}
{{- with $models.tokenSecret }}
- name: HF_TOKEN
  valueFrom: {secretKeyRef: {name: {{ . }}, key: token}}
{{- end }}
{{- end }}

{{- define "paceline.worker.modelVolume" -}}
- name: models
  {{- with .values.models.claim }}
  persistentVolumeClaim: {claimName: {{ . }}}
  {{- else }}
  emptyDir: {}
  {{- end }}
{{- end }}

{{/* Fields common to a worker's container and the init containers that fetch its models. */}}
{{- define "paceline.worker.container" -}}
{{ include "paceline.container" . }}
env:
  - name: CPUS  # otherwise the worker starts a thread for each of the node's cores
    valueFrom: {resourceFieldRef: {resource: requests.cpu}}
  {{- include "paceline.worker.modelEnv" . | nindent 2 }}
  {{- include "paceline.env" . | nindent 2 }}
volumeMounts:
  - {name: models, mountPath: /models, readOnly: {{ not .values.models.fetch }}}
  {{- if .plan }}
  - {name: plan, mountPath: /etc/paceline/planned}
  {{- end }}
  {{- if .blobs }}
  - {name: blobs, mountPath: /blobs}
  {{- end }}
  {{- if .vllm }}
  - {name: shm, mountPath: /dev/shm}
  {{- end }}
  {{- include "paceline.mounts" . | nindent 2 }}
{{- end }}

{{- define "paceline.worker.claim" -}}
accessModes: [{{ ternary "ReadWriteMany" "ReadWriteOnce" .shared }}]
resources: {requests: {storage: {{ int .gib }}Gi}}
{{- with .storageClass }}
storageClassName: {{ quote . }}
{{- end }}
{{- end }}

{{ include "paceline.account" (dict "root" $) }}
{{- $plan := include "paceline.learn.plan" . | fromJson }}
{{- range include "paceline.pools" . | fromJsonArray }}
{{- $_ := set . "root" $ }}
{{- $_ = set . "metric" "paceline_sessions" }}
{{- $_ = set . "blobs" (and (eq .component "verifier") $.Values.blobs.gib) }}
{{- $learning := dig "overrides" .name dict $plan }}
{{- if $learning.learn_folder }}{{ include "paceline.learn.mount" . }}{{ end }}
{{- $unit := set . "config" (mergeOverwrite (include "paceline.worker.config" . | fromYaml) $learning .values.config) }}
---
{{ include "paceline.deployment" . }}
    spec:
      {{- include "paceline.pod" . | nindent 6 }}
      serviceAccountName: {{ include "paceline.name" $ }}
      terminationGracePeriodSeconds: {{ include "paceline.grace" . }}
      {{- $device := empty .values.device | ternary dict (dict "limits" (dict .values.device (toString .devices))) }}
      {{- $resources := merge $device .values.resources }}
      {{- $fetched := list (.config.engine).model (.config.hidden).target | include "paceline.models.real" | fromJsonArray }}
      {{- if .plan }}
      initContainers:
        - name: plan
          command: [python, -m, paceline.local.pods, {{ .component }}, --config, /etc/paceline/config/config.yaml,
            --plan, /etc/paceline/config/plan.yaml, --output, /etc/paceline/planned/config.yaml,
            --limit-mib, {{ include "paceline.mib" ($resources.limits).memory | quote }}]
          resources: {{ toJson $resources }}  # the worker's container then gets the same devices
          {{- include "paceline.worker.container" . | nindent 10 }}
      {{- else if and .values.models.fetch $fetched }}
      initContainers:
        {{- range $index, $model := $fetched }}
        - name: fetch-{{ $index }}
          command: [paceline, models, fetch, {{ quote $model }}]
          resources: {{ toJson $unit.values.resources }}
          {{- include "paceline.worker.container" $unit | nindent 10 }}
        {{- end }}
      {{- end }}
      containers:
        - name: {{ .component }}
          command: [python, -m, paceline.{{ .component }}, --config, {{ empty .plan | ternary "/etc/paceline/config" "/etc/paceline/planned" }}/config.yaml]
          ports:
            - {name: grpc, containerPort: 9000}
            - {name: admin, containerPort: 9001}
            - {name: health, containerPort: 9002}
          resources: {{ toJson $resources }}
          {{- include "paceline.worker.container" . | nindent 10 }}
          {{- include "paceline.probes" . | nindent 10 }}
      volumes:
        {{- include "paceline.worker.modelVolume" . | nindent 8 }}
        {{- if .plan }}
        - {name: plan, emptyDir: {}}
        {{- end }}
        {{- if and .blobs $.Values.blobs.shared }}
        - {name: blobs, persistentVolumeClaim: {claimName: {{ .name }}}}
        {{- else if .blobs }}
        - name: blobs
          ephemeral:
            volumeClaimTemplate:
              spec: {{- include "paceline.worker.claim" $.Values.blobs | nindent 16 }}
        {{- end }}
        {{- if .vllm }}
        # vLLM's message queues and NCCL need more than the default 64 MiB. Only the pod's memory limit bounds it.
        - {name: shm, emptyDir: {medium: Memory}}
        {{- end }}
        {{- include "paceline.volumes" . | nindent 8 }}
---
apiVersion: v1
kind: Service
{{ include "paceline.metadata" . }}
spec:
  clusterIP: None
  selector: {{- include "paceline.selector" . | nindent 4 }}
  ports:
    - {name: grpc, port: 9000, targetPort: grpc}
{{- if and .blobs $.Values.blobs.shared }}
---
apiVersion: v1
kind: PersistentVolumeClaim
{{ include "paceline.metadata" . }}
spec: {{- include "paceline.worker.claim" $.Values.blobs | nindent 2 }}
{{- end }}
---
{{ include "paceline.supportingObjects" . }}
{{- end }}
