{{- if eq .Values.tls.mode "certManager" }}
{{- $name := include "paceline.name" . }}
{{- if not .Values.tls.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Issuer
{{ include "paceline.metadata" (dict "root" $ "name" (printf "%s-self" $name)) }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
{{ include "paceline.metadata" (dict "root" $) }}
spec:
  isCA: true
  commonName: {{ $name }}
  secretName: {{ $name }}-authority
  duration: 87600h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}  # with a new key, old and new pods would not trust each other
  issuerRef: {name: {{ $name }}-self}
---
apiVersion: cert-manager.io/v1
kind: Issuer
{{ include "paceline.metadata" (dict "root" $) }}
spec:
  ca: {secretName: {{ $name }}-authority}
{{- end }}
{{- range list "router" "verifier" "draft" }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
{{ include "paceline.metadata" (dict "root" $ "name" (printf "%s-%s" $name .) "component" .) }}
spec:
  secretName: {{ include "paceline.tlsPrefix" $ }}-{{ . }}
  commonName: {{ . }}.paceline.internal
  dnsNames: [{{ . }}.paceline.internal]  # identifies the service's role
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef: {{ $.Values.tls.issuerRef | default (dict "name" $name) | toJson }}
{{- end }}
{{- end }}
