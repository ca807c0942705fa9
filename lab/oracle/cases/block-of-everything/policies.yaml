apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: everywhere
  namespace: x
spec:
  podSelector: {matchLabels: {pod: a}}
  policyTypes: [Egress]
  egress:
  - to:
    - ipBlock: {cidr: "$everything"}
    ports:
    - {port: 80}
