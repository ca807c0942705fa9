apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: tcp, namespace: x}
spec:
  selector: pod == 'a'
  ingress:
  - {action: Allow, protocol: TCP, destination: {ports: [serve-81-tcp]}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: of-another-protocol, namespace: x}
spec:
  selector: pod == 'b'
  ingress:
  - {action: Allow, protocol: TCP, destination: {ports: [serve-81-udp]}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: of-any-protocol, namespace: x}
spec:
  selector: pod == 'c'
  ingress:
  - {action: Allow, destination: {ports: [serve-80-tcp, serve-81-udp]}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: of-others, namespace: y}
spec:
  selector: pod == 'a'
  egress:
  - {action: Allow, protocol: TCP, destination: {ports: [serve-80-tcp]}}
