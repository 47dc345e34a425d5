{{/* The routers' shared state, and the set-ups that could not keep it. */}}

{{/* `state` as JSON, with its defaults: `helm upgrade --reuse-values` keeps those of an older chart. Takes the chart's context. */}}
{{- define "paceline.state.values" -}}
{{- $state := deepCopy (.Values.state | default dict) -}}
{{- range $path, $default := .Files.Get "files/defaults.json" | fromJson -}}
  {{- $key := trimPrefix "state." $path -}}
  {{- if and (ne $key $path) (not (hasKey $state $key)) }}{{ $_ := set $state $key $default }}{{ end -}}
{{- end -}}
{{ toJson $state }}
{{- end }}

{{- define "paceline.state.mode" -}}
{{ (include "paceline.state.values" . | fromJson).mode }}
{{- end }}

{{- define "paceline.state.claim" -}}
data-{{ include "paceline.name" . }}-state-0
{{- end }}

{{/* Fails unless all routers that can run at once share one state, apart from the cache. Takes the routers' unit. */}}
{{- define "paceline.state.check" -}}
{{- $all := .root.Values -}}
{{- $state := include "paceline.state.values" .root | fromJson -}}
{{- range $path, $_ := pick (include "paceline.leaves" .config | fromJson) "shared_rate_limits" "response_store.shared" -}}
  {{- $remedy := printf "delete it, or pass --set router.config.%s=null" $path -}}
  {{- fail (printf "router.config.%s: this setting was removed, as routers always share their state through `state`; %s" $path $remedy) -}}
{{- end -}}
{{- $apart := "expected a server apart from the cache's, which evicts keys" -}}
{{- if and (eq $state.mode "external") (eq $all.redis.mode "external") (eq $state.urlSecret $all.redis.urlSecret) -}}
  {{- fail (printf "state.urlSecret: %s; got %s, as in redis.urlSecret; name another, or set state.mode=bundled" $apart $state.urlSecret) -}}
{{- else if and .config.state_redis (has .config.state_redis (list .config.affinity_redis "${REDIS_URL}")) -}}
  {{- fail (printf "router.config.state_redis: %s; leave it out, and use state.mode" $apart) -}}
{{- end -}}
{{- $scaling := .values.scaling -}}
{{- $several := "" -}}
{{- if eq .values.mode "rayservice" -}}
  {{- $several = "router.mode is rayservice" -}}
{{- else if ne $scaling.owner "fixed" -}}
  {{- if gt (int $scaling.max) 1 }}{{ $several = printf "router.scaling.max is %v" $scaling.max }}{{ end -}}
{{- else if gt (int $scaling.replicas) 1 -}}
  {{- $several = printf "router.scaling.replicas is %v" $scaling.replicas -}}
{{- end -}}
{{- if not .config.state_redis -}}
  {{- if and (not $several) (include "paceline.rollout.surges" .) -}}
    {{- $several = "a rollout starts a second one unless router.strategy.type is Recreate" -}}
  {{- end -}}
  {{- with $several -}}
    {{- $problem := eq $state.mode "none" | ternary "state.mode: expected bundled or external" "router.config.state_redis: expected a URL" -}}
    {{- fail (printf "%s, since several routers must share conversations, rate limits and budgets, and %s; got none" $problem .) -}}
  {{- end -}}
{{- end -}}
{{- end }}

{{/* Fails if the bundled server's volume is too small, cannot be changed as asked, or would never be bound. Takes its unit. */}}
{{- define "paceline.state.checkVolume" -}}
{{- $values := .values -}}
{{- /* The file grows to twice the data before it is rewritten, and the rewrite is a further copy. */ -}}
{{- $neededGib := divf $values.memoryMib 256 | ceil | int -}}
{{- if lt (int $values.gib) $neededGib -}}
  {{- fail (printf "state.gib: expected at least %d, four times state.memoryMib, for the append-only file; got %v" $neededGib $values.gib) -}}
{{- end -}}
{{- $namespace := .root.Release.Namespace -}}
{{- $claim := include "paceline.state.claim" .root -}}
{{- range lookup "apps/v1" "StatefulSet" $namespace .name | dig "spec" "volumeClaimTemplates" list -}}
  {{- $size := .spec.resources.requests.storage -}}
  {{- $class := .spec.storageClassName | default "" -}}
  {{- $recreate := printf "run `kubectl --namespace %s delete statefulset %s` and upgrade again" $namespace $.name -}}
  {{- if ne (include "paceline.mib" $size | atoi) (mul $values.gib 1024 | int) -}}
    {{- fail (printf "state.gib: expected %s, which a StatefulSet cannot change; got %v; expand the claim %s, then %s" $size $values.gib $claim $recreate) -}}
  {{- else if ne $class $values.storageClass -}}
    {{- $remedy := printf "to start with an empty volume, delete the claim %s, then %s" $claim $recreate -}}
    {{- fail (printf "state.storageClass: expected %q, which a StatefulSet cannot change; got %q; %s" $class $values.storageClass $remedy) -}}
  {{- end -}}
{{- end -}}
{{- if not (or $values.storageClass (lookup "v1" "PersistentVolumeClaim" $namespace $claim)) -}}
  {{- include "state.storageClass: set it if you may not list StorageClasses" . -}}
{{- end -}}
{{- end }}

{{/* Fails if nothing can bind a claim without a class. A template cannot catch a forbidden lookup, but Helm prints this name. */}}
{{- define "state.storageClass: set it if you may not list StorageClasses" -}}
{{- with lookup "storage.k8s.io/v1" "StorageClass" "" "" -}}
  {{- $names := list -}}
  {{- $canBind := false -}}
  {{- range .items -}}
    {{- $names = append $names .metadata.name -}}
    {{- range $key, $value := .metadata.annotations -}}
      {{- if and (hasSuffix "kubernetes.io/is-default-class" $key) (eq $value "true") }}{{ $canBind = true }}{{ end -}}
    {{- end -}}
  {{- end -}}
  {{- if not $canBind -}}
    {{- range (lookup "v1" "PersistentVolume" "" "").items -}}
      {{- $isLarge := ge (include "paceline.mib" .spec.capacity.storage | atoi) (mul $.values.gib 1024 | int) -}}
      {{- if and $isLarge (not .spec.storageClassName) (eq (dig "status" "phase" "" .) "Available") }}{{ $canBind = true }}{{ end -}}
    {{- end -}}
  {{- end -}}
  {{- if not $canBind -}}
    {{- $remedy := empty $names | ternary "install one" (printf "name one of %s" (join ", " $names)) -}}
    {{- $remedy = printf "%s, create a PersistentVolume of %vGi, or use your own Redis with state.mode=external" $remedy $.values.gib -}}
    {{- fail (printf "state.storageClass: the cluster has no default StorageClass for the volume that keeps conversations and budgets; %s" $remedy) -}}
  {{- end -}}
{{- end -}}
{{- end }}
