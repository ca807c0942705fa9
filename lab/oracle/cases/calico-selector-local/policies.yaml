apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: local, namespace: x}
spec:
  selector: pod == 'a'
  ingress:
  - {action: Allow, source: {selector: pod == 'b'}}
  - {action: Allow, source: {selector: pod == 'c', namespaceSelector: ns == 'y'}}
  - {action: Allow, source: {namespaceSelector: projectcalico.org/name == 'z'}}
