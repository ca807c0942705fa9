apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: ingress-80-to-81
  namespace: x
spec:
  podSelector: {matchLabels: {pod: a}}
  policyTypes: [Ingress]
  ingress:
  - ports:
    - {protocol: TCP, port: 80, endPort: 81}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: x-b-from-y-to-80
  namespace: x
spec:
  podSelector: {matchLabels: {pod: b}}
  policyTypes: [Ingress]
  ingress:
  - from:
    - namespaceSelector:
        matchExpressions:
        - {key: ns, operator: NotIn, values: [y]}
  - ports:
    - {port: 1, endPort: 80}
