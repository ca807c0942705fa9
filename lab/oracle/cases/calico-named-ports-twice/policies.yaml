apiVersion: projectcalico.org/v3
kind: GlobalNetworkSet
metadata: {name: servers, labels: {is: server}}
spec:
  nets: ["$x/a", "$outside"]
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: both, namespace: x}
spec:
  selector: pod == 'a'
  ingress:
  - {action: Allow, protocol: TCP, destination: {ports: [web]}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: by-name, namespace: y}
spec:
  selector: pod == 'a'
  egress:
  - {action: Allow, protocol: TCP, destination: {selector: is == 'server', namespaceSelector: global(), ports: [web]}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: by-number, namespace: y}
spec:
  selector: pod == 'b'
  egress:
  - {action: Allow, protocol: TCP, destination: {selector: is == 'server', namespaceSelector: global(), ports: [80]}}
