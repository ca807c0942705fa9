apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: allow-egress-port-80
  namespace: x
spec:
  podSelector: {}
  policyTypes: [Egress]
  egress:
  - ports:
    - {port: 80}
