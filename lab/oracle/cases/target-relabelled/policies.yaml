apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: deny-ingress-via-label-selector
  namespace: x
spec:
  podSelector: {matchLabels: {target: isolated}}
  policyTypes: [Ingress]
