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
metadata: {name: neither, namespace: x}
spec:
  selector: pod == 'b'
  ingress:
  - {action: Deny, ipVersion: 4}
  - {action: Deny, ipVersion: 6}
  - {action: Allow}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: either, namespace: x}
spec:
  selector: pod == 'c'
  ingress:
  - {action: Allow, protocol: TCP, source: {nets: [0.0.0.0/0, "::/0"]}, destination: {ports: [80]}}
