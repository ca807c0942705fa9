apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: allow-egress
  namespace: x
spec:
  podSelector: {}
  policyTypes: [Egress]
  egress:
  - ports:
    - {port: serve-80-tcp}
