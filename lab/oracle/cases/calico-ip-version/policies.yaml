apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: each, namespace: x}
spec:
  selector: pod == 'a'
  ingress:
  - {action: Allow, ipVersion: 4, protocol: TCP, destination: {ports: [80]}}
  - {action: Allow, ipVersion: 6, protocol: TCP, destination: {ports: [80]}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: of-the-other, namespace: x}
spec:
  selector: pod == 'b'
  ingress:
  - {action: Allow, ipVersion: 4, source: {nets: ["::/0"]}}
  - {action: Allow, ipVersion: 6, source: {nets: [0.0.0.0/0]}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: either, namespace: x}
spec:
  selector: pod == 'c'
  ingress:
  - {action: Allow, protocol: TCP, source: {nets: [0.0.0.0/0, "::/0"]}, destination: {ports: [80]}}
