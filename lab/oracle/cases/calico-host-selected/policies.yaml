apiVersion: projectcalico.org/v3
kind: HostEndpoint
metadata: {name: n1-all, labels: {is: host}}
spec:
  node: n1
  interfaceName: "*"
  expectedIPs: ["@node:n1"]
  profiles: [projectcalico-default-allow, marked]
---
apiVersion: projectcalico.org/v3
kind: Profile
metadata: {name: marked}
spec:
  labelsToApply: {marked: "yes"}
---
apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: from-hosts}
spec:
  selector: pod == 'b'
  namespaceSelector: ns == 'x'
  ingress:
  - {action: Allow, source: {selector: is == 'host'}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: from-marked, namespace: y}
spec:
  selector: pod == 'b'
  ingress:
  - {action: Allow, source: {selector: marked == 'yes', namespaceSelector: global()}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: local, namespace: z}
spec:
  selector: pod == 'b'
  ingress:
  - {action: Allow, source: {selector: is == 'host'}}
