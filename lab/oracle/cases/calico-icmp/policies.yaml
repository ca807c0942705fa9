apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: echo-requests, namespace: x}
spec:
  selector: pod == 'a'
  ingress:
  - {action: Allow, protocol: ICMP, icmp: {type: 8}}
  - {action: Allow, protocol: ICMPv6, icmp: {type: 128}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: all-others, namespace: x}
spec:
  selector: pod == 'b'
  ingress:
  - {action: Allow, protocol: ICMP, notICMP: {type: 8}}
  - {action: Allow, protocol: ICMPv6, notICMP: {type: 128}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: another-code, namespace: x}
spec:
  selector: pod == 'c'
  ingress:
  - {action: Allow, protocol: ICMP, icmp: {type: 8, code: 1}}
  - {action: Allow, protocol: ICMPv6, icmp: {type: 128, code: 1}}
