{{- include "sturdis.prepare" . -}}
{{- with .sturdis -}}
Clients connect to {{ .name }}.{{ .namespace }}.svc.cluster.local:{{ .deployment.port }}.
{{- if .deployment.needsSentinel }} That is Sentinel, with the master name {{ .namespace }}.{{ .name }}.{{ end }}
{{ with .fields.passwordSecret }}
Their password is in the Secret {{ . }}. To print it:
  kubectl -n {{ $.sturdis.namespace }} get secret {{ . }} -o jsonpath='{.data.password}' | base64 -d
{{- else }}
WARNING: there is no password, so any pod that reaches the server can read and delete all jobs.
{{- end }}
{{- if .fields.networkPolicy }}
{{ if .fields.admitsNamespaces }}
A NetworkPolicy blocks other namespaces. To admit one:
  kubectl label namespace NAMESPACE {{ .namespace }}/{{ .name }}-client=true
{{- else }}
A NetworkPolicy only admits pods with the label {{ .name }}-client=true, from {{ prepend .fields.clientNamespaces .namespace | join ", " }}.
{{- end }}
{{- end }}

To get the connection code for BullMQ, and to check the server, run these next to sturdis.yaml:
  sturdis connect --context CONTEXT -n {{ .namespace }}
  sturdis verify --context CONTEXT -n {{ .namespace }}
{{- if ne .name .deployment.name }}
If the namespace has another release of this chart, pass --spec with a copy of that file that has name: {{ .name }}.
{{- end }}

helm uninstall keeps the volume{{ if .fields.passwordSecret }} and the Secret{{ end }}.
{{- end }}
