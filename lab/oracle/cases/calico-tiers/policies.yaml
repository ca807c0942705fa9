apiVersion: projectcalico.org/v3
kind: Tier
metadata: {name: early}
spec:
  order: 10
  defaultAction: Pass
---
apiVersion: projectcalico.org/v3
kind: Tier
metadata: {name: late}
spec:
  order: 2000000
---
apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: no-y}
spec:
  tier: early
  namespaceSelector: ns == 'x'
  ingress:
  - {action: Deny, source: {namespaceSelector: ns == 'y'}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: only-x, namespace: x}
spec:
  tier: late
  selector: pod == 'a'
  ingress:
  - {action: Allow, source: {selector: all()}}
