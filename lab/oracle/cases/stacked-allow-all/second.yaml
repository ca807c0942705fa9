apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: allow-ingress
  namespace: x
spec:
  podSelector: {}
  policyTypes: [Ingress]
  ingress:
  - {}
