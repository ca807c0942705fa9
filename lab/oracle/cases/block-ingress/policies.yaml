apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: from-y-c-and-outside
  namespace: x
spec:
  podSelector: {matchLabels: {pod: a}}
  policyTypes: [Ingress]
  ingress:
  - from:
    - ipBlock: {cidr: "$y/c"}
    - ipBlock: {cidr: "$outside"}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: from-all-pods-and-n1
  namespace: x
spec:
  podSelector: {matchLabels: {pod: b}}
  policyTypes: [Ingress]
  ingress:
  - from:
    - ipBlock: {cidr: "$pods"}
    - ipBlock: {cidr: "$node:n1"}
