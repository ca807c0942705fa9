apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: some, namespace: x}
spec:
  selector: pod == 'a'
  ingress:
  - {action: Allow, source: {nets: ["$y/a", "@outside"]}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: no-pods, namespace: x}
spec:
  selector: pod == 'b'
  ingress:
  - {action: Allow, source: {notNets: ["$pods"]}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: pods-but-one, namespace: x}
spec:
  selector: pod == 'c'
  ingress:
  - {action: Allow, source: {nets: ["$pods"], notNets: ["$y/a"]}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: nobody, namespace: y}
spec:
  selector: pod == 'a'
  ingress:
  - {action: Allow, source: {notNets: ["$everything"]}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: to-one, namespace: y}
spec:
  selector: pod == 'b'
  egress:
  - {action: Allow, destination: {nets: ["$x/c"]}}
