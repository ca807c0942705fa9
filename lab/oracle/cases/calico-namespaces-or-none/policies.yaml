apiVersion: projectcalico.org/v3
kind: GlobalNetworkSet
metadata: {name: outside}
spec:
  nets: ["$outside"]
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: all, namespace: x}
spec:
  selector: pod == 'a'
  ingress:
  - {action: Allow, source: {namespaceSelector: all()}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: global, namespace: x}
spec:
  selector: pod == 'b'
  ingress:
  - {action: Allow, source: {namespaceSelector: global()}}
