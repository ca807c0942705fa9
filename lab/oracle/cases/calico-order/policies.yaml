apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: a-without-order, namespace: x}
spec:
  selector: pod == 'a'
  ingress:
  - {action: Allow}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: b-second, namespace: x}
spec:
  order: 20
  selector: pod == 'a'
  ingress:
  - {action: Deny, source: {namespaceSelector: ns == 'z'}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: c-first, namespace: x}
spec:
  order: 2.5
  selector: pod == 'a'
  ingress:
  - {action: Allow, source: {selector: pod == 'a', namespaceSelector: all()}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: n, namespace: x}
spec:
  order: 5
  selector: pod == 'b'
  ingress:
  - {action: Deny}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: m, namespace: x}
spec:
  order: 5
  selector: pod == 'b'
  ingress:
  - {action: Allow, source: {selector: pod == 'a', namespaceSelector: all()}}
