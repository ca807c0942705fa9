apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: of-no-tier, namespace: y}
spec:
  tier: nowhere
  ingress:
  - {action: Allow, source: {selector: pod == 'a'}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: of-default, namespace: y}
spec:
  selector: pod == 'a'
  ingress:
  - {action: Allow, source: {selector: pod == 'b'}}
