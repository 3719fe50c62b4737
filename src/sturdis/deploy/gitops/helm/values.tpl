{{- /*
Each of these templates takes one dictionary, and may add to it:
  Values      the chart's values, along with Helm's Release and Chart
  deployment  the environment's entry in deployments.yaml
  constants   the numbers and names that the validation rules use
  given       the values that were given, by dotted key
  settings    all values by dotted key: the Helm value, or the default from sturdis.yaml
  name        the objects' name, along with their namespace
  fields      what the templates of the objects print
*/ -}}

{{- /* Adds given and settings. As in an environment, mappings are merged and lists replaced. */ -}}
{{- define "sturdis.settings" -}}
  {{- $given := dict -}}
  {{- $settings := deepCopy .deployment.defaults -}}
  {{- range $key, $default := .deployment.defaults -}}
    {{- $path := splitList "." $key -}}
    {{- $section := $.Values -}}
    {{- range initial $path -}}{{- $section = get $section . | default dict -}}{{- end -}}
    {{- if hasKey $section (last $path) -}}
      {{- $value := index $section (last $path) -}}
      {{- if kindIs "map" $value -}}
        {{- $value = mergeOverwrite (deepCopy $default) $value -}}
      {{- else if eq (toString $value) "" -}}
        {{- $value = index (dict) "null" -}}
      {{- end -}}
      {{- $_ := set $given $key $value -}}
      {{- $_ := set $settings $key $value -}}
    {{- end -}}
  {{- end -}}
  {{- $_ := set . "given" $given -}}
  {{- $_ := set . "settings" $settings -}}
{{- end -}}

{{- /* Adds fields, with what is derived from the memory and the images. */ -}}
{{- define "sturdis.fields" -}}
  {{- $s := .settings -}}
  {{- $c := .constants -}}
  {{- $limit := include "sturdis.bytes" (get $s "memory.limit") | int64 -}}
  {{- $size := include "sturdis.bytes" (get $s "storage.size") | int64 -}}
  {{- $maxmemory := div (mul $limit $c.maxmemoryPercent) 100 -}}
  {{- if not (kindIs "invalid" (index $s "memory.maxmemory")) -}}
    {{- $maxmemory = include "sturdis.bytes" (get $s "memory.maxmemory") | int64 -}}
  {{- end -}}
  {{- $loading := divf (mul $maxmemory $c.startMargin) $c.loadBytesPerSecond | ceil -}}
  {{- $pullSecrets := list -}}
  {{- range get $s "pod.pullSecrets" -}}
    {{- $pullSecrets = append $pullSecrets (dict "name" .) -}}
  {{- end -}}
  {{- $cpuLimit := "" -}}
  {{- with get $s "pod.cpuLimit" -}}{{- $cpuLimit = include "sturdis.cores" . -}}{{- end -}}
  {{- $percent := get $s "monitoring.thresholds.memoryPercent" | int64 -}}
  {{- $script := get $s "failover.longestScriptSeconds" | int64 -}}
  {{- $secret := get $s "access.passwordSecret" -}}
  {{- $ownsSecret := not (or $secret .deployment.isOpen) -}}
  {{- $policy := get $s "access.networkPolicy" -}}
  {{- $_ := set . "fields" (dict
    "shape" .deployment.shape
    "name" .name
    "namespace" .namespace
    "variableName" (upper .name | replace "-" "_")
    "dashboardId" (printf "%s/%s" .namespace .name | sha256sum | trunc 12 | print "sturdis-")
    "claim" (ternary .deployment.claim (printf "data-%s-0" .name) .deployment.hasExistingClaim)
    "commentPatterns" $c.comments
    "limitBytes" $limit
    "limit" (include "sturdis.quantity" $limit)
    "limitText" (include "sturdis.human" $limit)
    "maxmemory" $maxmemory
    "maxmemoryText" (include "sturdis.human" $maxmemory)
    "backlog" (min (div $maxmemory 10) $c.largestBacklog)
    "startSeconds" (min (max $loading $c.shortestStart) $c.longestStart)
    "sizeBytes" $size
    "size" (include "sturdis.quantity" $size)
    "storageClass" (get $s "storage.class")
    "ownsSecret" $ownsSecret
    "passwordSecret" (ternary (print .name "-passwords") $secret $ownsSecret)
    "networkPolicy" (not (empty $policy))
    "admitsNamespaces" (eq (toString $policy) "namespaces")
    "clientNamespaces" (get $s "access.clientNamespaces")
    "engineImage" (get $s "engine.image")
    "exporterImage" (get $s "monitoring.exporter.image")
    "toolsImage" (get $s "tools.image")
    "proxyImage" (get $s "proxy.image")
    "serverDigest" (and (contains "@" (get $s "engine.image")) (contains "@" (get $s "monitoring.exporter.image")))
    "toolsDigest" (contains "@" (toString (get $s "tools.image")))
    "proxyDigest" (contains "@" (toString (get $s "proxy.image")))
    "cpu" (include "sturdis.cores" (get $s "pod.cpu"))
    "cpuLimit" $cpuLimit
    "nodeSelector" (get $s "pod.nodeSelector")
    "tolerations" (get $s "pod.tolerations")
    "lostNodeSeconds" (get $s "pod.lostNodeSeconds" | int64)
    "affinity" (get $s "pod.affinity")
    "priorityClass" (get $s "pod.priorityClass")
    "imagePullSecrets" $pullSecrets
    "serviceMonitor" (get $s "monitoring.serviceMonitor")
    "rules" (get $s "monitoring.rules")
    "dashboard" (get $s "monitoring.dashboard")
    "connections" (get $s "monitoring.thresholds.connections" | int64)
    "memoryPercent" $percent
    "memoryShare" (divf $percent 100)
    "waitingJobs" (get $s "monitoring.thresholds.waitingJobs" | int64)
    "downAfter" (add $c.downAfter (mul $script 1000))
    "masterTimeout" (add $c.replyTimeout (mul $script 1000))
    "replTimeout" (add $c.replTimeout $script)
    "silentProbes" (max $c.silentProbes (add (div $script $c.probeSeconds) $c.spareProbes))
  ) -}}
  {{- range until (int $c.sentinelPods) -}}
    {{- $_ := set $.fields (print "sentinelId" .) (printf "%s.%s.%d" $.namespace $.name . | sha1sum) -}}
  {{- end -}}
{{- end -}}
