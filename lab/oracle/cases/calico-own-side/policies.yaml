apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: of-servers, namespace: x}
spec:
  ingress:
  - {action: Allow, source: {namespaceSelector: ns == 'y'}, destination: {selector: pod == 'a'}}
  - {action: Allow, destination: {nets: ["$x/b"]}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: of-clients, namespace: z}
spec:
  egress:
  - {action: Allow, source: {selector: pod == 'a'}}
