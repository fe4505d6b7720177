# What the servers of the mesh may ask this cluster: the keys of its tokens, and which pods run.
apiVersion: v1
kind: Namespace
metadata:
  name: meshd
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: servers
  namespace: meshd
automountServiceAccountToken: false
---
# Kubernetes writes a token and its CA into this secret.
apiVersion: v1
kind: Secret
type: kubernetes.io/service-account-token
metadata:
  name: servers
  namespace: meshd
  annotations:
    kubernetes.io/service-account.name: servers
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: meshd-servers
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, watch]
  - nonResourceURLs: [/openid/v1/jwks]
    verbs: [get]
---
# Not a RoleBinding: that goes with its namespace, before the servers see that the pods have gone.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: meshd-servers
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: meshd-servers
subjects:
  - kind: ServiceAccount
    name: servers
    namespace: meshd
