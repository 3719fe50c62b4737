# Written by sturdis render from the spec; edit the spec, not this file.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
- namespace.yaml
- service.yaml
- service-headless.yaml
- statefulset.yaml
- servicemonitor.yaml
- prometheusrule.yaml
