--- # the shop's frontend
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: front
spec:
  podSelector:
    matchLabels:
      tier: front
  ingress:
    - {}
--- # the shop's backend
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: back
spec:
  podSelector:
    matchLabels:
      tier: back
  ingress:
    - from:
        - podSelector:
            matchLabels:
              tier: front
---   # end
