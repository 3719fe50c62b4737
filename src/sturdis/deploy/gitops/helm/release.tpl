{{- /* Decides where a release lives, and whether the chart creates its passwords. */ -}}

{{- /*
Adds hasCluster, and live: the Service of an earlier revision, which remains while a volume grows.
Charts before format 2 did not annotate it, and always used the name and namespace in sturdis.yaml.
*/ -}}
{{- define "sturdis.findRelease" -}}
  {{- $namespaces := list .Release.Namespace .Values.namespaceOverride -}}
  {{- $_ := set . "locationName" (printf "%s-%s-location" .Release.Name .Chart.Name | lower | replace "_" "-") -}}
  {{- if .Release.IsUpgrade -}}
    {{- $recorded := lookup "v1" "ConfigMap" .Release.Namespace .locationName | dig "data" "namespace" "" -}}
    {{- $namespaces = concat (list $recorded) $namespaces (list .deployment.namespace) -}}
  {{- end -}}
  {{- range $namespaces | compact | uniq -}}
    {{- if not $.live -}}
      {{- $services := lookup "v1" "Service" . "" -}}
      {{- $_ := set $ "hasCluster" (not (empty $services)) -}}
      {{- range $services.items -}}
        {{- $own := .metadata.annotations | default dict -}}
        {{- $label := .metadata.labels | default dict | dig "app.kubernetes.io/name" "" -}}
        {{- $isFormat1 := and (not $.live) (eq .metadata.name $.deployment.name) (eq .metadata.namespace $.deployment.namespace) (hasPrefix .metadata.name $label) -}}
        {{- $chart := dig $.constants.chartAnnotation (ternary $.Chart.Name "" $isFormat1) $own -}}
        {{- $owner := printf "%s/%s" (get $own $.constants.releaseNamespace) (get $own $.constants.releaseName) -}}
        {{- if and (eq $chart $.Chart.Name) (eq $owner (printf "%s/%s" $.Release.Namespace $.Release.Name)) -}}
          {{- $_ := set $ "live" .metadata -}}
        {{- end -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}

{{- /* Adds name and namespace. They select the volume, so a release keeps the ones it has. */ -}}
{{- define "sturdis.placeRelease" -}}
  {{- $v := .Values -}}
  {{- $base := $v.nameOverride | default .Chart.Name -}}
  {{- $name := ternary .Release.Name (printf "%s-%s" .Release.Name $base) (contains $base .Release.Name) -}}
  {{- $name = $v.fullnameOverride | default $name -}}
  {{- $namespace := $v.namespaceOverride | default .Release.Namespace -}}
  {{- with .live -}}
    {{- $isRenamed := and (or $v.nameOverride $v.fullnameOverride) (ne $name .name) -}}
    {{- if or $isRenamed (and $v.namespaceOverride (ne $namespace .namespace)) -}}
      {{- fail (printf "the release runs as %s/%s, and would start on an empty volume as %s/%s. Use --set fullnameOverride=%s,namespaceOverride=%s, or install another release and move the jobs with sturdis migrate" .namespace .name $namespace $name .name .namespace) -}}
    {{- end -}}
    {{- $name = .name -}}
    {{- $namespace = .namespace -}}
  {{- end -}}
  {{- if or (not (regexMatch .constants.namePattern $name)) (gt (len $name) (int .deployment.longestName)) -}}
    {{- fail (printf "%s is not a valid name: it must start with a letter, and have at most %v lowercase letters, digits and hyphens. Set fullnameOverride" $name .deployment.longestName) -}}
  {{- end -}}
  {{- $_ := set . "name" $name -}}
  {{- $_ := set . "namespace" $namespace -}}
{{- end -}}

{{- /* Refuses a new place that may leave the jobs behind, or share them with another server. */ -}}
{{- define "sturdis.checkPlace" -}}
  {{- $d := .deployment -}}
  {{- if not (and .Values.fullnameOverride .Values.namespaceOverride) -}}
    {{- $place := printf "%s/%s" .namespace .name -}}
    {{- $keep := printf "--set fullnameOverride=%s,namespaceOverride=%s" $d.name $d.namespace -}}
    {{- $confirm := printf "--set fullnameOverride=%s,namespaceOverride=%s" .name .namespace -}}
    {{- if and $d.exclusive (ne $place (printf "%s/%s" $d.namespace $d.name)) -}}
      {{- fail (printf "%s in sturdis.yaml belongs to the server %s/%s, but this release would be %s. To install that server, use %s. If no other server uses it, use %s" $d.exclusive $d.namespace $d.name $place $keep $confirm) -}}
    {{- end -}}
    {{- if and .hasCluster (not .live) (not (lookup "v1" "PersistentVolumeClaim" .namespace .fields.claim)) -}}
      {{- if and .Release.IsUpgrade .Chart.IsRoot -}}
        {{- fail (printf "cannot find the Service or the volume of this release. Set fullnameOverride and namespaceOverride to where it runs. To start on an empty volume, use %s" $confirm) -}}
      {{- else if and (eq .namespace $d.namespace) (lookup "v1" "PersistentVolumeClaim" .namespace $d.claim) (not (lookup "v1" "Service" .namespace $d.name)) -}}
        {{- fail (printf "the claim %s is left from an earlier release, and %s would not use it. To get its jobs back, use %s. To start on an empty volume, use %s" $d.claim $place $keep $confirm) -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}

{{- /* Adds isSecretMissing. Without a cluster, a new password would differ in every render. */ -}}
{{- define "sturdis.findSecret" -}}
  {{- $secret := .fields.passwordSecret -}}
  {{- if and .hasCluster .fields.ownsSecret (not (lookup "v1" "Secret" .namespace $secret)) -}}
    {{- /* A pod that waits for the Secret is Pending. */ -}}
    {{- $phase := lookup "v1" "Pod" .namespace (print .name "-0") | dig "status" "phase" "" -}}
    {{- if or (eq $phase "Running") (lookup "apps/v1" "StatefulSet" .namespace .name | dig "status" "readyReplicas" 0) -}}
      {{- fail (printf "the Secret %s of the running server is missing, and new passwords would lock out its clients. Create it again with the old passwords (see docs/helm.md#passwords)" $secret) -}}
    {{- end -}}
    {{- $_ := set . "isSecretMissing" true -}}
  {{- end -}}
{{- end -}}
