# Its pods run on every node, those that tests crash included.
apiVersion: v1
kind: Namespace
metadata:
  name: kube-system
  annotations:
    scheduler.alpha.kubernetes.io/node-selector: ""
---
# Names of services, at the address that every pod asks (places.DNS).
apiVersion: v1
kind: ServiceAccount
metadata:
  name: coredns
  namespace: kube-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: system:coredns
rules:
  - apiGroups: [""]
    resources: [endpoints, services, pods, namespaces]
    verbs: [list, watch]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: system:coredns
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: system:coredns
subjects:
  - kind: ServiceAccount
    name: coredns
    namespace: kube-system
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: coredns
  namespace: kube-system
data:
  Corefile: |
    .:53 {
      errors
      ready
      kubernetes cluster.local in-addr.arpa ip6.arpa {
        ttl 5
      }
      cache 5
    }
---
apiVersion: v1
kind: Service
metadata:
  name: kube-dns
  namespace: kube-system
spec:
  clusterIP: 10.203.0.10
  internalTrafficPolicy: Local # a node that one test crashes must not swallow another's queries
  selector:
    k8s-app: kube-dns
  ports:
    - name: dns
      port: 53
      protocol: UDP
    - name: dns-tcp
      port: 53
      protocol: TCP
---
# On every node, so that a crashed one does not take the names along.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: coredns
  namespace: kube-system
spec:
  selector:
    matchLabels:
      k8s-app: kube-dns
  template:
    metadata:
      labels:
        k8s-app: kube-dns
    spec:
      serviceAccountName: coredns
      dnsPolicy: Default
      containers:
        - name: coredns
          image: cluster.test/coredns:1
          args: [-conf, /etc/coredns/Corefile]
          readinessProbe:
            httpGet:
              path: /ready
              port: 8181
            periodSeconds: 1
          volumeMounts:
            - name: configuration
              mountPath: /etc/coredns
      volumes:
        - name: configuration
          configMap:
            name: coredns
