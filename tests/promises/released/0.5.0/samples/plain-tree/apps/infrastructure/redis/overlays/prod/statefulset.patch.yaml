# Written by sturdis render from the spec; edit the spec, not this file.
- op: replace
  path: /spec/volumeClaimTemplates/0/spec/resources/requests/storage
  value: "20Gi"
