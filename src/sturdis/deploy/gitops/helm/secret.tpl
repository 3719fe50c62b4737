{{- /* A hook is not part of the release, so no upgrade, rollback or uninstall changes the passwords. */ -}}
{{- include "sturdis.prepare" . -}}
{{- with .sturdis }}
{{- if .isSecretMissing }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ quote .fields.passwordSecret }}
  namespace: {{ quote .namespace }}
  labels:
    {{- mergeOverwrite (dict "app.kubernetes.io/name" .name) (get .settings "labels") | toYaml | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/resource-policy: keep
data:
  {{- range .constants.secretKeys }}
  {{ . }}: {{ randAlphaNum 48 | b64enc }}
  {{- end }}
{{- end }}
{{- end }}
