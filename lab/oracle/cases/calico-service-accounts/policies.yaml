apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: by-name, namespace: x}
spec:
  selector: pod == 'a'
  ingress:
  - {action: Allow, source: {serviceAccounts: {names: [builder, nobody]}}}
---
apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: by-name-anywhere}
spec:
  selector: pod == 'c'
  namespaceSelector: ns == 'x'
  ingress:
  - {action: Allow, source: {serviceAccounts: {names: [builder]}}}
---
apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: by-labels}
spec:
  selector: pod == 'a'
  namespaceSelector: ns == 'z'
  ingress:
  - {action: Allow, source: {serviceAccounts: {selector: trust == 'high'}}}
---
apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: about-them}
spec:
  serviceAccountSelector: trust == 'high'
  egress:
  - {action: Deny, destination: {selector: pod == 'b', namespaceSelector: ns == 'z'}}
  - {action: Allow}
