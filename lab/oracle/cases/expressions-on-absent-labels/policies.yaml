apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: not-web
  namespace: x
spec:
  podSelector: {matchLabels: {pod: a}}
  policyTypes: [Ingress]
  ingress:
  - from:
    - namespaceSelector: {}
      podSelector:
        matchExpressions:
        - {key: tier, operator: NotIn, values: [web]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: without-tier
  namespace: x
spec:
  podSelector: {matchLabels: {pod: b}}
  policyTypes: [Ingress]
  ingress:
  - from:
    - namespaceSelector: {}
      podSelector:
        matchExpressions:
        - {key: tier, operator: DoesNotExist}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: web-or-cache
  namespace: x
spec:
  podSelector: {matchLabels: {pod: c}}
  policyTypes: [Ingress]
  ingress:
  - from:
    - namespaceSelector: {}
      podSelector:
        matchExpressions:
        - {key: tier, operator: Exists}
        - {key: tier, operator: In, values: [web, cache]}
