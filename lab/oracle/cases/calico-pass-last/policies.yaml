apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: pass-y, namespace: x}
spec:
  selector: pod == 'a'
  ingress:
  - {action: Pass, source: {namespaceSelector: ns == 'y'}}
---
apiVersion: projectcalico.org/v3
kind: HostEndpoint
metadata: {name: n1-all, labels: {is: host}}
spec:
  node: n1
  interfaceName: "*"
  expectedIPs: ["@node:n1"]
  profiles: [web]
---
apiVersion: projectcalico.org/v3
kind: Profile
metadata: {name: web}
spec:
  ingress:
  - {action: Allow, protocol: TCP, destination: {ports: [80]}}
  egress:
  - {action: Allow}
---
apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: pass-outside}
spec:
  selector: is == 'host'
  ingress:
  - {action: Pass, source: {nets: ["$outside"]}}
