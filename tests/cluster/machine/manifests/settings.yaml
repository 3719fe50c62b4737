# Longhorn's settings, as far as the stand-in tests/cluster/machine/longhorn.py has them.
apiVersion: v1
kind: Namespace
metadata:
  name: longhorn-system
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: settings.longhorn.io
spec:
  group: longhorn.io
  scope: Namespaced
  names: {kind: Setting, plural: settings, singular: setting, shortNames: [lhs]}
  versions:
    - name: v1beta2
      served: true
      storage: true
      additionalPrinterColumns:
        - {name: Value, type: string, jsonPath: .value}
      schema:
        openAPIV3Schema:
          type: object
          required: [value]
          properties:
            value: {type: string}
