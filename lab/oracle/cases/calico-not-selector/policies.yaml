apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: not-b}
spec:
  selector: pod == 'a'
  namespaceSelector: ns == 'x'
  ingress:
  - {action: Allow, source: {notSelector: pod == 'b'}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: local-but-a, namespace: x}
spec:
  selector: pod == 'b'
  ingress:
  - {action: Allow, source: {notSelector: pod == 'a'}}
---
apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: others-than-b}
spec:
  selector: pod == 'c'
  namespaceSelector: ns == 'x'
  ingress:
  - {action: Allow, source: {selector: pod != 'b'}}
