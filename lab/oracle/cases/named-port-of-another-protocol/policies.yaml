apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: names
  namespace: x
spec:
  podSelector: {matchLabels: {pod: a}}
  policyTypes: [Ingress]
  ingress:
  - ports:
    - {protocol: UDP, port: serve-80-tcp}
    - {protocol: SCTP, port: serve-81-sctp}
