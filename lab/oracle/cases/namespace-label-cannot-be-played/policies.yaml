apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: from-y
  namespace: x
spec:
  podSelector: {matchLabels: {pod: a}}
  policyTypes: [Ingress]
  ingress:
  - from:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: y}}
    - namespaceSelector: {matchLabels: {ns: y}}
