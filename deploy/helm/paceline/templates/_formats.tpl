{{/*
The formats of values. The schema's patterns could not explain themselves, and would also refuse a value that has no
effect, with which a release may be running.
*/}}

{{/* A list of `paths`, the `pattern` of their values, and what is `expected`. Takes the chart's context. */}}
{{- define "paceline.formats" -}}
{{- $pool := `(pool|(verifiers|drafts)\.[^.]+)` }}
{{- $pods := printf `(%s|router|autoscaler|learn)` $pool }}
{{- $dnsName := `[a-z0-9]([a-z0-9-]*[a-z0-9])?(\.[a-z0-9]([a-z0-9-]*[a-z0-9])?)*` }}
{{- $segment := `[a-z0-9]+(([._]|__|-+)[a-z0-9]+)*` }}
{{- $registry := printf `(?i:%s)(:[0-9]+)?` $dnsName }}
{{- $repository := printf `(%s|%s)(/%s)*` $registry $segment $segment }}
{{- $tag := `\w[\w.-]{0,127}` }}
{{- $model := `(demo|general)(@layers=[1-9][0-9]*)?|fake(:.*)?|(\.{0,2}|~)/(?s:.*)|((?i:https?|hf)://|\w[\w.-]*/)\S+` }}
{{- /* With a volume or a variable, a name may also be a relative path, one in Ollama's store, or ${NAME}. */}}
{{- range $path, $_ := include "paceline.given" . | fromJson }}
{{- if regexMatch `\.(volumeMounts|env)$` $path }}{{ $model = printf `%s|\S+` $model }}{{ end }}
{{- end }}
- paths: 'image\.repository'
  pattern: '{{ $repository }}'
  expected: a registry path without a scheme or tag, such as registry.example.com/paceline
- paths: 'image\.tag'
  pattern: '({{ $tag }})?'
  expected: a tag such as 1.2.3; a digest goes in each pool's and the router's `digest`
- paths: '(redis|jaeger)\.image'
  pattern: '{{ $repository }}(:{{ $tag }})?(@\w+:[0-9a-f]+)?'
  expected: an image such as registry.example.com/name:1.2.3
- paths: '({{ $pool }}|learn)\.device'
  pattern: '({{ $dnsName }}/\w([\w.-]*\w)?)?'
  expected: a device resource such as nvidia.com/gpu, or "" for CPUs
- paths: '{{ $pool }}\.model'
  pattern: '({{ $model }})?'
  expected: a Hugging Face id such as Qwen/Qwen3-8B, a path under /models, or demo
- paths: '{{ $pool }}\.(draftModel|config\.(target|engine\.model|hidden\.target))|learn\.config\.(draft_model|engine\.model)'
  pattern: '({{ $model }}|none|auto|self)?'
  expected: a Hugging Face id such as Qwen/Qwen3-0.6B, or a path under /models
- paths: '{{ $pool }}\.drafter\.checkpoint'
  pattern: '({{ $model }})?'
  expected: a folder such as /models/eagle3
- paths: '({{ $pods }}\.resources|router\.ray\.headResources)\.(requests|limits)\..+'
  pattern: ' *\+?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]+|[numkMGTPE]|[KMGTPE]i)? *'
  expected: a quantity such as 2, 500m or 6Gi
- paths: '{{ $pods }}\.strategy\.type'
  pattern: '(RollingUpdate|Recreate)?'
  expected: RollingUpdate or Recreate
- paths: '{{ $pods }}\.strategy\.rollingUpdate\.(maxSurge|maxUnavailable)'
  pattern: '[0-9]+%?'
  expected: a number of pods or a percentage
- paths: '{{ $pods }}\.config\.health_port'
  pattern: '9002'
  expected: 9002, which the probes use
- paths: '(({{ $pods }}|redis|state|ingress|blobs)\.)?(models\.|ray\.)?\w*(Secret|[cC]laim|[cC]lassName|storageClass)'
  pattern: '({{ $dnsName }})?'
  expected: the name of a Kubernetes object, of lower-case letters, digits, "-" and "."
- paths: 'tls\.secretPrefix|gateway\.endpointPicker'
  pattern: '([a-z0-9][a-z0-9.-]*)?'
  expected: a name of lower-case letters, digits, "-" and "."
- paths: 'ingress\.host|gateway\.(hostnames|grpcHostnames)'
  pattern: '(\*\.)?{{ $dnsName }}'
  expected: a host name such as llm.example.com, without a scheme or port
- paths: 'monitoring\.(prometheusUrl|otlpEndpoint)'
  pattern: 'https?://[^\s/]+\S*|\$\{.*'
  expected: a URL that starts with http:// or https://
{{- end }}

{{/* Fails for a malformed value. Takes a list of the chart's context and values by path. */}}
{{- define "paceline.formats.check" -}}
{{- $values := last . -}}
{{- range $format := include "paceline.formats" (first .) | fromYamlArray -}}
  {{- range $path, $value := $values -}}
    {{- if regexMatch (printf "^(%s)$" $format.paths) $path -}}
      {{- range kindIs "slice" $value | ternary $value (list $value) -}}
        {{- $text := kindIs "string" . | ternary . (toJson .) -}}
        {{- if not (regexMatch (printf "^(%s)$" $format.pattern) $text) -}}
          {{- fail (printf "%s: expected %s; got %s" $path $format.expected (toJson .)) -}}
        {{- end -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end }}

{{/* Checks the values that a pool is sized by, before they can cause a misleading error. Takes its unit. */}}
{{- define "paceline.formats.checkPool" -}}
{{- $inputs := pick .values "resources" -}}
{{- if eq .component "verifier" -}}
  {{- $_ := set $inputs "device" .values.device -}}
  {{- if not (.values.config.engine).model }}{{ $_ = set $inputs "model" .values.model }}{{ end -}}
{{- end -}}
{{- $own := include "paceline.leaves" .given | fromJson -}}
{{- $byPath := dict -}}
{{- range $key, $value := include "paceline.leaves" $inputs | fromJson -}}
  {{- $path := printf "%s.%s" (hasKey $own $key | ternary $.field "pool") $key -}}
  {{- if $value -}}
    {{- $_ := set $byPath $path $value -}}
  {{- else if eq $key "model" -}}
    {{- fail (printf "%s: expected the model to serve; got none" $path) -}}
  {{- end -}}
{{- end -}}
{{- include "paceline.formats.check" (list .root $byPath) -}}
{{- end }}
