apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: two-ranges
  namespace: x
spec:
  podSelector: {matchLabels: {pod: a}}
  policyTypes: [Egress]
  egress:
  - ports:
    - {port: 1, endPort: 80}
    - {port: 82, endPort: 90}
