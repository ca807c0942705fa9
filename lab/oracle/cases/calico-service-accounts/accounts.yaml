apiVersion: v1
kind: ServiceAccount
metadata: {name: builder, namespace: x, labels: {trust: high}}
---
apiVersion: v1
kind: Pod
metadata: {name: b, namespace: x, labels: {pod: b}}
spec:
  serviceAccountName: builder
---
apiVersion: v1
kind: Pod
metadata: {name: b, namespace: y, labels: {pod: b}}
spec:
  serviceAccountName: builder
