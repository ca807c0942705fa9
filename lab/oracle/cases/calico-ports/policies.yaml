apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: of-server, namespace: x}
spec:
  selector: pod == 'a'
  ingress:
  - {action: Allow, protocol: TCP, destination: {ports: ["70:80", 82]}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: not-of-server, namespace: x}
spec:
  selector: pod == 'b'
  ingress:
  - {action: Allow, protocol: TCP, destination: {notPorts: [80]}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: of-client, namespace: x}
spec:
  selector: pod == 'c'
  ingress:
  - {action: Allow, protocol: TCP, source: {ports: ["4440:4449"]}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: not-of-client, namespace: y}
spec:
  selector: pod == 'a'
  ingress:
  - {action: Allow, protocol: TCP, source: {notPorts: [4444]}}
