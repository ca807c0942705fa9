apiVersion: v1
kind: Namespace
metadata:
  creationTimestamp: null
  name: staging
spec: {}
status: {}
---
apiVersion: v1
kind: Namespace
metadata:
  creationTimestamp: "2022-08-30T11:58:07Z"
  labels:
    kubernetes.io/metadata.name: payments
    pod-security.kubernetes.io/enforce: restricted
    team: payments
  name: payments
  resourceVersion: "771"
  uid: 94b1f6e0-2d7a-4c58-8e3b-c05f9a17d264
spec:
  finalizers:
  - kubernetes
status:
  phase: Active
---
# Some generators set `metadata.namespace` on every object, even on a Namespace.
apiVersion: v1
kind: Namespace
metadata:
  name: reviews
  namespace: reviews
  labels: {}
