# All that `verify`, `cli`, `connect` and `doctor` need, in the deployment's namespace:
#   kubectl -n redis apply -f verify.yaml
#   kubectl -n redis create rolebinding sturdis-verify --role=sturdis-verify --user=NAME
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: sturdis-verify
rules:
  - apiGroups: [""]
    resources: [namespaces, configmaps, persistentvolumeclaims]
    verbs: [get]
  - apiGroups: [""]
    resources: [services]
    verbs: [get, list]
  - apiGroups: [apps]
    resources: [statefulsets, deployments, daemonsets]
    verbs: [get]
  - apiGroups: [policy]
    resources: [poddisruptionbudgets]
    verbs: [get]
  - apiGroups: [batch]
    resources: [cronjobs]
    verbs: [get]
  - apiGroups: [monitoring.coreos.com]
    resources: [servicemonitors, prometheusrules]
    verbs: [get]
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [get, list]
  # Why a pod does not start.
  - apiGroups: [""]
    resources: [events]
    verbs: [list]
  # The password. `resourceNames` can name the only Secret that may be read.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get]
  # To reach the server. Kubernetes asks for `create` from 1.35 on.
  - apiGroups: [""]
    resources: [pods/portforward, pods/exec, pods/proxy]
    verbs: [get, create]
  # A pod of its own tries the Service's address. Deleting is also what `--restart` does.
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, watch, create, patch, delete]
