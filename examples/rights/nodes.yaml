# What `verify`, `doctor` and `apply` also read, outside the namespace. Without it they say what they could not see.
#   kubectl apply -f nodes.yaml
#   kubectl create clusterrolebinding sturdis-nodes --clusterrole=sturdis-nodes --user=NAME
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: sturdis-nodes
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, list]
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses, csidrivers]
    verbs: [get]
  # Before a takeover: whether Kubernetes gives the volume's files to the new user.
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get]
  - apiGroups: [monitoring.coreos.com]
    resources: [prometheuses, prometheusagents]
    verbs: [list]
