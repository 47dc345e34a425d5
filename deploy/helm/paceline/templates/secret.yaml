{{- if not .Values.existingSecret }}
{{- /* An upgrade keeps the existing data, including keys that an operator added. */}}
{{- $data := (lookup "v1" "Secret" .Release.Namespace (include "paceline.name" .)).data | default dict }}
{{- range list "cluster-token" "metrics-token" "api-key" "redis-password" }}
{{- $data = merge $data (dict . (randAlphaNum 40 | b64enc)) }}
{{- end }}
{{- $keys := printf "sha256:%s: {tenant: default, admin: true}\n" (get $data "api-key" | b64dec | sha256sum) }}
apiVersion: v1
kind: Secret
{{ include "paceline.metadata" (dict "root" $) }}
data: {{- merge $data (dict "api-keys.yaml" (b64enc $keys)) | toYaml | nindent 2 }}
{{- end }}
