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
