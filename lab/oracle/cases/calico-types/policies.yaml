apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: ingress, namespace: x}
spec:
  selector: pod == 'a'
  ingress:
  - {action: Allow, protocol: TCP, destination: {ports: [80]}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: egress, namespace: x}
spec:
  selector: pod == 'b'
  egress:
  - {action: Allow, protocol: TCP, destination: {ports: [80]}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: both, namespace: x}
spec:
  selector: pod == 'c'
  ingress:
  - {action: Allow, protocol: TCP, destination: {ports: [80]}}
  egress:
  - {action: Allow, protocol: TCP, destination: {ports: [80]}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: not-its-rules, namespace: y}
spec:
  selector: pod == 'a'
  types: [Egress]
  ingress:
  - {action: Allow}
