{{- /* Prints the objects. */ -}}

{{- /* Takes the root context, and adds the state that values.tpl describes, as sturdis. */ -}}
{{- define "sturdis.prepare" -}}
  {{- if not .sturdis -}}
    {{- $chart := .Files.Get "deployments.yaml" | fromYaml -}}
    {{- $name := toString .Values.environment -}}
    {{- $wrong := printf "there is no environment %q; there are: %s" $name (keys $chart.environments | sortAlpha | join ", ") -}}
    {{- $d := get $chart.environments $name | required $wrong | default (values $chart.environments | first) -}}
    {{- $state := dict "Values" .Values "Release" .Release "Chart" .Chart "deployment" $d "constants" $chart.constants -}}
    {{- include "sturdis.settings" $state -}}
    {{- include "sturdis.checkGiven" $state -}}
    {{- include "sturdis.findRelease" $state -}}
    {{- include "sturdis.placeRelease" $state -}}
    {{- include "sturdis.fields" $state -}}
    {{- include "sturdis.checkSizes" $state -}}
    {{- include "sturdis.checkPod" $state -}}
    {{- include "sturdis.checkPlace" $state -}}
    {{- include "sturdis.checkPassword" $state -}}
    {{- include "sturdis.checkVolume" $state -}}
    {{- include "sturdis.findSecret" $state -}}
    {{- $_ := set . "sturdis" $state -}}
  {{- end -}}
{{- end -}}

{{- /* Takes the root context and an object's template. Adds the user's labels and annotations. */ -}}
{{- define "sturdis.print" -}}
  {{- include "sturdis.prepare" (first .) -}}
  {{- $state := (first .).sturdis -}}
  {{- $s := $state.settings -}}
  {{- with $object := print (include (last .) $state.fields) "\n" | fromYaml -}}
    {{- with .Error -}}{{- fail . -}}{{- end -}}
    {{- $labels := get $s "labels" | deepCopy -}}
    {{- $places := list .metadata -}}
    {{- if has .kind (list "ServiceMonitor" "PrometheusRule") -}}
      {{- $_ := mergeOverwrite $labels (get $s "monitoring.labels") -}}
    {{- else if eq .kind "CronJob" -}}
      {{- $_ := mergeOverwrite .spec.jobTemplate.spec.template.metadata.labels $labels -}}
    {{- else if has .kind (list "StatefulSet" "Deployment" "DaemonSet") -}}
      {{- $places = append $places .spec.template.metadata -}}
    {{- end -}}
    {{- range $places -}}
      {{- include "sturdis.addMetadata" (list . $labels (get $s "annotations")) -}}
    {{- end -}}
    {{- if eq .kind "StatefulSet" -}}
      {{- include "sturdis.addMetadata" (list .spec.template.metadata (get $s "pod.labels") (get $s "pod.annotations")) -}}
      {{- include "sturdis.printComments" $state -}}
    {{- else if and (eq .kind "Service") (eq .metadata.name $state.name) -}}
      {{- include "sturdis.addMetadata" (list .metadata dict (dict $state.constants.chartAnnotation $state.Chart.Name)) -}}
    {{- end -}}
    {{- toYaml . }}
{{ end -}}
{{- end -}}

{{- /* Takes an object's metadata, labels and annotations. */ -}}
{{- define "sturdis.addMetadata" -}}
  {{- $metadata := first . -}}
  {{- $_ := mergeOverwrite $metadata.labels (index . 1) -}}
  {{- with last . -}}
    {{- $_ := set $metadata "annotations" (mergeOverwrite ($metadata.annotations | default dict) .) -}}
  {{- end -}}
{{- end -}}

{{- /* Helm stores the comments with the release, where sturdis verify reads the values. */ -}}
{{- define "sturdis.printComments" -}}
  {{- $record := dict "format" .constants.recordFormat "environment" .deployment.differences "values" .given -}}
  {{- printf "%s %s/%s: %s\n" .constants.record .namespace .name (toJson $record) -}}
  {{- if and .fields.ownsSecret (not .hasCluster) -}}
    {{- printf "# Rendered without a cluster, so there is no Secret %s. Unless it exists, create it:\n" .fields.passwordSecret -}}
    {{- printf "#   %s\n" (printf .constants.createSecret .namespace .fields.passwordSecret) -}}
  {{- end -}}
{{- end -}}

{{- /* Takes the fields and a ConfigMap's template. Comments do not count, so they restart no pod. */ -}}
{{- define "sturdis.digest" -}}
  {{- $fields := first . -}}
  {{- $config := "" -}}
  {{- range $name, $text := (print (include (last .) $fields) "\n" | fromYaml).data -}}
    {{- with get $fields.commentPatterns (ext $name) -}}
      {{- $text = regexReplaceAll . $text "" -}}
    {{- end -}}
    {{- $config = print $config $name "\x00" $text "\x00" -}}
  {{- end -}}
  {{- sha256sum $config -}}
{{- end -}}
