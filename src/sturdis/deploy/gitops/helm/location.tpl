{{- /* Records a namespace other than the release's, so that an upgrade finds the server there. */ -}}
{{- include "sturdis.prepare" . -}}
{{- with .sturdis }}
{{- if and .hasCluster (ne .namespace .Release.Namespace) }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ quote .locationName }}
  namespace: {{ quote .Release.Namespace }}
  labels:
    {{- mergeOverwrite (dict "app.kubernetes.io/name" .name) (get .settings "labels") | toYaml | nindent 4 }}
data:
  namespace: {{ quote .namespace }}
{{- end }}
{{- end }}
