apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: b-80-and-c-81
  namespace: x
spec:
  podSelector: {matchLabels: {pod: a}}
  policyTypes: [Ingress]
  ingress:
  - from:
    - podSelector: {matchLabels: {pod: b}}
    ports:
    - {port: 80}
  - from:
    - podSelector: {matchLabels: {pod: c}}
    ports:
    - {port: 81}
