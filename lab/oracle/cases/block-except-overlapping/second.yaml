apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: the-other
  namespace: x
spec:
  podSelector: {matchLabels: {pod: a}}
  policyTypes: [Egress]
  egress:
  - to:
    - ipBlock: {cidr: "$y/b"}
