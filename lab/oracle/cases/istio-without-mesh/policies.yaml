apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: allow-nothing, namespace: x}
spec: {}
---
apiVersion: security.istio.io/v1beta1
kind: AuthorizationPolicy
metadata: {name: no-strangers, namespace: y}
spec:
  selector: {matchLabels: {pod: a}}
  action: DENY
  rules: [{from: [{source: {notNamespaces: [y]}}]}]
