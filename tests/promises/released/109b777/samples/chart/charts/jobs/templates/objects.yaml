{{- /* Written by sturdis render --helm from the spec; edit the spec, not this file. */ -}}
{{- $wrong := printf "there is no environment %q; there are: stage, prod" (toString .Values.environment) -}}
{{ .Files.Get (printf "environments/%s.yaml" (toString .Values.environment)) | required $wrong }}
