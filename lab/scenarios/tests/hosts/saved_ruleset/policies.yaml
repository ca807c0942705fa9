apiVersion: projectcalico.org/v3
kind: HostEndpoint
metadata: {name: n1-eth0, labels: {role: link}}
spec: {node: n1, interfaceName: eth0}
---
apiVersion: projectcalico.org/v3
kind: GlobalNetworkSet
metadata: {name: offices, labels: {set: offices}}
spec: {nets: [198.51.100.0/24, "2001:db8:1::/48"]}
---
apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: everything}
spec:
  ingress:
    - {action: Log, protocol: UDP}
    - {action: Allow, protocol: TCP, source: {selector: app == 'web', ports: ["1000:65000"]}, destination: {ports: [80, "8000:8100"]}}
    - {action: Allow, protocol: ICMP, icmp: {type: 8}, source: {selector: set == 'offices'}}
  egress:
    - {action: Allow, protocol: TCP, destination: {domains: ["*.allowed.test"], ports: [443]}}
    - {action: Allow, destination: {nets: [10.0.0.0/8]}}
    - {action: Allow, protocol: UDP, destination: {ports: [53]}}
---
apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: before-nat}
spec: {selector: role == 'link', applyOnForward: true, preDNAT: true, ingress: [{action: Deny, protocol: TCP, destination: {ports: [8080]}}]}
---
apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: untracked}
spec: {selector: role == 'link', applyOnForward: true, doNotTrack: true, ingress: [{action: Allow, protocol: TCP, destination: {ports: [8082]}}]}
---
apiVersion: tartan.dev/v1alpha1
kind: EgressGateway
metadata: {name: bank}
spec: {selector: app == 'web', destinations: [192.0.2.0/24], nodeSelector: all(), addresses: [172.30.200.1]}
