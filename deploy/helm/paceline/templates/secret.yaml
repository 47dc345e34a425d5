{{- /* With `existingSecret`, this holds only the passwords that the operator's Secret lacks. */}}
{{- $name := include "paceline.name" . }}
{{- $keys := list "cluster-token" "metrics-token" "api-key" "redis-password" "state-password" }}
{{- if .Values.existingSecret }}
{{- $name = printf "%s-passwords" $name }}
{{- $keys = list }}
{{- range $key, $isUsed := dict "redis-password" (include "paceline.cache.isBundled" .) "state-password" (eq (include "paceline.state.mode" .) "bundled") }}
{{- if and $isUsed (eq (include "paceline.redis.password" (list $ $key) | fromJson).name $name) }}{{ $keys = append $keys $key }}{{ end }}
{{- end }}
{{- end }}
{{- if $keys }}
{{- /* An upgrade keeps the existing data, including keys that an operator added. */}}
{{- $data := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict }}
{{- range $keys }}
{{- $data = merge $data (dict . (randAlphaNum 40 | b64enc)) }}
{{- end }}
{{- if not .Values.existingSecret }}
{{- $apiKeys := printf "sha256:%s: {tenant: default, admin: true}\n" (get $data "api-key" | b64dec | sha256sum) }}
{{- $data = merge $data (dict "api-keys.yaml" (b64enc $apiKeys)) }}
{{- end }}
apiVersion: v1
kind: Secret
{{ include "paceline.metadata" (dict "root" $ "name" $name) }}
data: {{- toYaml $data | nindent 2 }}
{{- end }}
