{{- /* Written by sturdis render --helm from the spec; edit the spec, not this file. */ -}}
{{- $name := toString .Values.environment -}}
{{- $wrong := printf "there is no environment %q; there are: stage, prod" $name -}}
{{- $rendered := .Files.Get (printf "environments/%s.yaml" $name) | required $wrong -}}
{{- $chart := .Files.Get "deployments.yaml" | fromYaml -}}
{{- $d := get $chart.environments $name | default dict -}}
{{- $state := dict "Values" .Values "deployment" $d "constants" $chart.constants -}}
{{- $_ := set $state "isUpgrade" .Release.IsUpgrade -}}
{{- range list "settings" "checkGiven" "fields" "checkSizes" "checkPod" "checkPassword"
  "checkVolume" -}}
  {{- include (print $chart.helpers "." .) $state -}}
{{- end -}}
{{- $record := dict "format" $chart.format "environment" $d.differences "values" $state.given -}}
{{- if not (has .Release.Namespace (list "default" $d.namespace)) }}
# WARNING: {{ $d.name }} is installed into the spec's namespace {{ $d.namespace }}, not into the release's, {{ .Release.Namespace }}. All environments share it; for another, render a spec with that namespace into another folder.
{{- end }}
{{ $chart.constants.record }} {{ $d.namespace }}/{{ $d.name }}: {{ toJson $record }}
{{ if $state.given }}{{ include (print $chart.helpers ".objects") $state }}
{{- else }}{{ $rendered }}{{ end }}
