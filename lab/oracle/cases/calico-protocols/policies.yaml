apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: udp, namespace: x}
spec:
  selector: pod == 'a'
  ingress:
  - {action: Allow, protocol: UDP}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: not-tcp, namespace: x}
spec:
  selector: pod == 'b'
  ingress:
  - {action: Allow, notProtocol: TCP}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: sctp, namespace: x}
spec:
  selector: pod == 'c'
  ingress:
  - {action: Allow, protocol: 132}
