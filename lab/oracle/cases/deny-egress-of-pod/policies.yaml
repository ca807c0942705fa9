apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: deny-egress-pod-a
  namespace: x
spec:
  podSelector: {matchLabels: {pod: a}}
  policyTypes: [Egress]
