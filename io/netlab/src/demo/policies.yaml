# The policies of `tartan lab up --demo`. They protect a part of the shop, as a first attempt might.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: postgres, namespace: platform}
spec:
  podSelector: {matchLabels: {app: postgres}}
  ingress:
    - from:
        - namespaceSelector: {}
          podSelector: {matchLabels: {db-access: granted}}
      ports: [{port: 5432}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: redis, namespace: platform}
spec:
  podSelector: {matchLabels: {app: redis}}
  ingress:
    - from:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: shop}}
          podSelector: {matchLabels: {app: cart}}
      ports: [{port: 6379}]
    # No connection needs this rule, so `tartan policy lint --unused` lists it.
    - from:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: shop}}
          podSelector: {matchLabels: {app: checkout}}
      ports: [{port: 6379}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: payments, namespace: payments}
spec:
  podSelector: {}
  ingress:
    - from:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: shop}}
          podSelector: {matchLabels: {app: checkout}}
      ports: [{port: 8443}]
    - from:
        - podSelector: {matchLabels: {app: gateway}}
      ports: [{port: 9000}]
