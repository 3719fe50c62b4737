{{- /* Validates the values, and rejects the changes that an upgrade cannot make. */ -}}

{{- define "sturdis.checkSizes" -}}
  {{- $f := .fields -}}
  {{- $c := .constants -}}
  {{- $least := mul $f.maxmemory .deployment.storageFactor -}}
  {{- if lt $f.limitBytes (int64 $c.smallestLimit) -}}
    {{- fail (printf "memory.limit: %s is too little; use at least %s" $f.limitText (include "sturdis.human" (int64 $c.smallestLimit))) -}}
  {{- else if lt $f.maxmemory (int64 $c.smallestMaxmemory) -}}
    {{- fail (printf "memory.maxmemory: %s is too little; use at least %s" $f.maxmemoryText (include "sturdis.human" (int64 $c.smallestMaxmemory))) -}}
  {{- else if gt (mul $f.maxmemory 100) (mul $f.limitBytes $c.mostPercent) -}}
    {{- fail (printf "memory.maxmemory: %s is over %v %% of the limit of %s, so a rewrite would run out of memory; use %v %%" $f.maxmemoryText $c.mostPercent $f.limitText $c.maxmemoryPercent) -}}
  {{- else if lt $f.sizeBytes $least -}}
    {{- fail (printf "storage.size: %s is too small for a maxmemory of %s, since a rewrite needs room; use at least %vGi" $f.size $f.maxmemoryText (divf $least 1073741824 | ceil)) -}}
  {{- end -}}
{{- end -}}

{{- define "sturdis.checkPod" -}}
  {{- $cpu := include "sturdis.millicores" .fields.cpu | int64 -}}
  {{- if lt $cpu 1 -}}{{- fail "pod.cpu: it is 0; use at least 1m" -}}{{- end -}}
  {{- with .fields.cpuLimit -}}
    {{- if lt (include "sturdis.millicores" . | int64) $cpu -}}
      {{- fail (printf "pod.cpuLimit: %s is below the %s cores of pod.cpu" . $.fields.cpu) -}}
    {{- end -}}
  {{- end -}}
  {{- range .fields.tolerations -}}
    {{- $exists := eq (toString .operator) "Exists" -}}
    {{- if and $exists .value -}}
      {{- fail "pod.tolerations: with operator Exists there is no value" -}}
    {{- else if not (or $exists .key) -}}
      {{- fail "pod.tolerations: without a key, operator must be Exists" -}}
    {{- else if and (hasKey . "tolerationSeconds") (ne (toString .effect) "NoExecute") -}}
      {{- fail "pod.tolerations: tolerationSeconds is for effect NoExecute" -}}
    {{- end -}}
  {{- end -}}
{{- end -}}

{{- define "sturdis.checkGiven" -}}
  {{- range $key, $value := .given -}}
    {{- with get $.deployment.unused $key -}}{{- fail (printf "%s: %s" $key .) -}}{{- end -}}
    {{- if and (hasSuffix ".image" $key) (not (contains "@" (toString $value))) -}}
      {{- if or (not (contains ":" (base $value))) (hasSuffix ":latest" $value) -}}
        {{- fail (printf "%s: %s changes with every release; use the tag of a release, or a digest" $key $value) -}}
      {{- end -}}
    {{- else if hasKey $.constants.ownKeys $key -}}
      {{- range $name, $_ := $value -}}
        {{- if regexMatch (get $.constants.ownKeys $key) $name -}}
          {{- fail (printf "%s.%s: Sturdis sets it; use another key" $key $name) -}}
        {{- end -}}
      {{- end -}}
    {{- else if and (eq $key "access.clientNamespaces") $value (ne (get $.settings "access.networkPolicy" | toString) "true") -}}
      {{- fail "access.clientNamespaces: it has no effect without access.networkPolicy: true" -}}
    {{- end -}}
  {{- end -}}
{{- end -}}

{{- /* A running server keeps its Secret unless another is asked for. An upgrade without --reuse-values forgets the values of the install. */ -}}
{{- define "sturdis.checkPassword" -}}
  {{- $d := .deployment -}}
  {{- if not (or $d.isAccessConfigured (hasKey .given "access.passwordSecret")) -}}
    {{- /* While a volume grows, its pod runs without a StatefulSet. */ -}}
    {{- $set := lookup "apps/v1" "StatefulSet" .namespace .name -}}
    {{- with or (dig "spec" "template" "" $set) (lookup "v1" "Pod" .namespace (print .name "-0")) -}}
      {{- $secret := "" -}}
      {{- range (first .spec.containers).env -}}
        {{- $secret = or $secret (dig "valueFrom" "secretKeyRef" "name" "" .) -}}
      {{- end -}}
      {{- if not $secret -}}
        {{- fail (printf "access.passwordSecret: the running server has no password, and a new one would lock out its clients. Set access.open: true in sturdis.yaml, or use --set access.passwordSecret=%s" $.fields.passwordSecret) -}}
      {{- else if ne $secret (toString $.fields.passwordSecret) -}}
        {{- fail (printf "access.passwordSecret: this would change the server's password. Use --set access.passwordSecret=%s" $secret) -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}

{{- /* Kubernetes would refuse a changed claim template only after other objects were changed. */ -}}
{{- define "sturdis.checkVolume" -}}
  {{- $d := .deployment -}}
  {{- $grow := printf "set storage.size: %s in sturdis.yaml, and run: sturdis grow%s -n %s" .fields.size $d.options .namespace -}}
  {{- with lookup "apps/v1" "StatefulSet" .namespace .name -}}
    {{- range .spec.volumeClaimTemplates -}}
      {{- $size := .spec.resources.requests.storage -}}
      {{- $bytes := include "sturdis.bytes" $size | int64 -}}
      {{- $class := .spec.storageClassName | default "" -}}
      {{- if lt $bytes $.fields.sizeBytes -}}
        {{- fail (printf "storage.size: Helm cannot change the volume from %s to %s. To grow it, %s" $size $.fields.size $grow) -}}
      {{- else if gt $bytes $.fields.sizeBytes -}}
        {{- fail (printf "storage.size: the volume has %s and cannot shrink to %s (sturdis grow only enlarges it). Use --set storage.size=%s" $size $.fields.size $size) -}}
      {{- else if ne $class ($.fields.storageClass | default "") -}}
        {{- fail (printf "storage.class: a volume cannot change its class. Use --set storage.class=%s, or move the data with sturdis migrate" $class) -}}
      {{- end -}}
    {{- end -}}
  {{- else -}}
    {{- /* A claim outlives its StatefulSet, and keeps its size. */ -}}
    {{- if and (not $d.hasExistingClaim) (or .Release.IsUpgrade (hasKey .given "storage.size")) -}}
      {{- with lookup "v1" "PersistentVolumeClaim" .namespace .fields.claim -}}
        {{- $size := .spec.resources.requests.storage -}}
        {{- if lt (include "sturdis.bytes" $size | int64) $.fields.sizeBytes -}}
          {{- fail (printf "storage.size: the claim %s exists with %s. Use --set storage.size=%s; to grow it afterwards, %s" $.fields.claim $size $size $grow) -}}
        {{- end -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
