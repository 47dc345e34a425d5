{{- define "paceline.learner.config" -}}
max_bytes: {{ div (mul .values.gib 4 1073741824) 5 }}
engine:
  device: {{ empty .values.device | ternary "cpu" "cuda" }}
  threads: 2  # its CPU request is too low to derive this from
  {{- if not (and .values.models.claim .values.models.fetch) }}
  weight_cache_bytes: 0
  {{- end }}
{{- end }}

{{- define "paceline.learner.container" -}}
{{ include "paceline.container" (dict "root" .root "component" "verifier" "pool" "learner" "values" .values) }}
env:
  - {name: HOME, value: /tmp}
  {{- include "paceline.worker.modelEnv" . | nindent 2 }}
  {{- with .values.env }}{{ toYaml . | nindent 2 }}{{ end }}
volumeMounts:
  - {name: tmp, mountPath: /tmp}
  - {name: config, mountPath: /etc/paceline/config, readOnly: true}
  - {name: models, mountPath: /models, readOnly: {{ not .values.models.fetch }}}
  {{- toYaml .values.volumeMounts | nindent 2 }}
{{- end }}

{{- with $plan := include "paceline.learn.plan" . | fromJson }}
{{- $values := merge (deepCopy $.Values.learn) (pick .source "models" "env" "volumes" "volumeMounts" "podAnnotations" "startupSeconds") }}
{{- range $kind, $amounts := pick .verifier.resources "requests" "limits" }}
{{- if not (or ($.Values.learn.resources.requests).memory ($.Values.learn.resources.limits).memory) }}
{{- $_ := merge $values.resources (dict $kind (pick $amounts "memory")) }}
{{- end }}
{{- end }}
{{- include "paceline.resources.check" (list "learn" $values.resources) }}
{{- with $values.models.holder }}{{ include "paceline.colocate" (list $values .) }}{{ end }}
{{- /* A folder has one learner, even during a rollout. */}}
{{- $_ := merge $values (dict "scaling" (dict "owner" "fixed" "replicas" 1) "strategy" (dict "type" "Recreate")) }}
{{- with dict "root" $ "name" (printf "%s-learner" (include "paceline.name" $)) "component" "learner" "values" $values }}
{{- $_ = set . "config" (mergeOverwrite (include "paceline.learner.config" . | fromYaml) $plan.config) }}
{{- include "paceline.learn.mount" . }}
{{ include "paceline.deployment" . }}
    spec:
      {{- include "paceline.pod" . | nindent 6 }}
      serviceAccountName: {{ include "paceline.name" $ }}
      {{- $fetched := list (.config.draft_model | default .config.engine.model) | include "paceline.models.real" | fromJsonArray }}
      {{- if and .values.models.fetch $fetched }}
      initContainers:
        - name: fetch
          command: [paceline, models, fetch, {{ first $fetched | quote }}]
          resources: {{ toJson .values.resources }}
          {{- include "paceline.learner.container" . | nindent 10 }}
      {{- end }}
      containers:
        - name: learner
          command: [python, -m, paceline.training.learner, --config, /etc/paceline/config/config.yaml]
          {{- $device := empty .values.device | ternary dict (dict "limits" (dict .values.device "1")) }}
          resources: {{ merge $device .values.resources | toJson }}
          {{- include "paceline.learner.container" . | nindent 10 }}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: config, configMap: {name: {{ .name }}}}
        {{- include "paceline.worker.modelVolume" . | nindent 8 }}
        {{- toYaml .values.volumes | nindent 8 }}
---
apiVersion: v1
kind: ConfigMap
{{ include "paceline.metadata" . }}
data:
  config.yaml: | {{- toYaml .config | nindent 4 }}
{{- if not .values.claim }}
{{- if ge (int64 .config.max_bytes) (mul .values.gib 1073741824) }}
{{- fail (printf "learn.gib: expected more than learn.config.max_bytes, %d bytes; got %v GiB" (int64 .config.max_bytes) .values.gib) }}
{{- end }}
---
apiVersion: v1
kind: PersistentVolumeClaim
{{ include "paceline.metadata" . }}
spec: {{- include "paceline.worker.claim" (merge (dict "shared" true) .values) | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}
