apiVersion: projectcalico.org/v3
kind: GlobalNetworkSet
metadata: {name: friends, labels: {is: friend}}
spec:
  nets: ["@outside", "$y/a"]
---
apiVersion: projectcalico.org/v3
kind: NetworkSet
metadata: {name: friends, namespace: x, labels: {is: friend}}
spec:
  nets: ["$z/a"]
---
apiVersion: projectcalico.org/v3
kind: NetworkSet
metadata: {name: friends, namespace: y, labels: {is: friend}}
spec:
  nets: ["$z/b"]
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: of-the-namespace, namespace: x}
spec:
  selector: pod == 'a'
  ingress:
  - {action: Allow, source: {selector: is == 'friend'}}
---
apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: all-of-them}
spec:
  selector: pod == 'b'
  namespaceSelector: ns == 'x'
  ingress:
  - {action: Allow, source: {selector: is == 'friend'}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: global, namespace: x}
spec:
  selector: pod == 'c'
  ingress:
  - {action: Allow, source: {selector: is == 'friend', namespaceSelector: global()}}
