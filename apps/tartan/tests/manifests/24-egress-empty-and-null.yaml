# An empty list of rules does not make a policy apply to egress traffic.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: printer
spec:
  podSelector:
    matchLabels:
      app: printer
  egress: []
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: scanner
spec:
  podSelector:
    matchLabels:
      app: scanner
  egress: null
  policyTypes: []
---
# This policy applies to egress traffic, because `policyTypes` lists Egress.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: fax
spec:
  podSelector:
    matchLabels:
      app: fax
  egress: []
  policyTypes:
    - Egress
