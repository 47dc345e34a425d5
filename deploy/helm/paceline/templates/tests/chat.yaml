{{- with dict "root" $ "name" (printf "%s-test" (include "paceline.name" $)) "component" "test" "values" .Values.router }}
apiVersion: v1
kind: Pod
{{ include "paceline.metadata" . }}
  annotations:
    helm.sh/hook: test
    {{- /* Uninstalling leaves hooks behind. But an older Helm deletes the pod before `helm test --logs` reads it. */}}
    helm.sh/hook-delete-policy: before-hook-creation{{ if semverCompare ">=4.2.0-0" $.Capabilities.HelmVersion.Version }},hook-succeeded,hook-failed{{ end }}
spec:
  {{- include "paceline.pod" . | nindent 2 }}
  serviceAccountName: {{ include "paceline.name" $ }}
  restartPolicy: Never
  containers:
    - name: chat
      {{- include "paceline.container" . | nindent 6 }}
      command:
        - python
        - -c
        - | {{- $.Files.Get "files/chat.py" | nindent 10 }}
        - {{ include "paceline.name" $ }}-router:8000
        - {{ include "paceline.serverName" $ }}
      env:
        - name: API_KEY
          valueFrom: {secretKeyRef: {name: {{ include "paceline.secret" $ }}, key: api-key}}
        {{- with .values.tlsSecret }}
        - name: CERTIFICATE
          valueFrom: {secretKeyRef: {name: {{ . }}, key: tls.crt}}
        {{- end }}
      resources: {requests: {cpu: 100m, memory: 128Mi}, limits: {memory: 128Mi}}
{{- end }}
