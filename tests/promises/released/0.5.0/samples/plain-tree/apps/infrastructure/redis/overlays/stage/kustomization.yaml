# Written by sturdis render from the spec; edit the spec, not this file.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
- "../../base"
patches:
- path: statefulset.patch.yaml
  target:
    group: apps
    version: v1
    kind: StatefulSet
    name: redis
