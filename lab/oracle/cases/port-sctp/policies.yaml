apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: allow-port-81-from-y
  namespace: x
spec:
  podSelector: {matchLabels: {pod: a}}
  policyTypes: [Ingress]
  ingress:
  - from:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: y}}
    ports:
    - {protocol: SCTP, port: 81}
