apiVersion: projectcalico.org/v3
kind: HostEndpoint
metadata: {name: n1-all, labels: {is: host}}
spec:
  node: n1
  interfaceName: "*"
  expectedIPs: ["@node:n1"]
  profiles: [projectcalico-default-allow]
