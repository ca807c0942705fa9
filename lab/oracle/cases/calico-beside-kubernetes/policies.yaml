apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: from-y, namespace: x}
spec:
  podSelector: {}
  ingress:
  - from:
    - namespaceSelector: {matchLabels: {ns: y}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: before, namespace: x}
spec:
  order: 999
  selector: pod == 'a'
  ingress:
  - {action: Deny, source: {selector: pod == 'a', namespaceSelector: ns == 'y'}}
  - {action: Allow, source: {namespaceSelector: ns == 'z'}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: behind, namespace: x}
spec:
  order: 1001
  selector: pod == 'b'
  ingress:
  - {action: Deny, source: {namespaceSelector: ns == 'y'}}
  - {action: Allow, source: {namespaceSelector: ns == 'z'}}
