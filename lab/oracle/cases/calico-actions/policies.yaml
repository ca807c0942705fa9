apiVersion: projectcalico.org/v3
kind: Tier
metadata: {name: first}
spec:
  order: 1
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: asked-first, namespace: x}
spec:
  tier: first
  selector: pod == 'a'
  ingress:
  - {action: Log}
  - {action: Deny, source: {selector: pod == 'c', namespaceSelector: all()}}
  - {action: Pass, source: {namespaceSelector: ns == 'y'}}
  - {action: Allow, source: {namespaceSelector: ns == 'z'}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: asked-next, namespace: x}
spec:
  selector: pod == 'a'
  ingress:
  - {action: Allow, source: {selector: pod == 'b', namespaceSelector: all()}}
