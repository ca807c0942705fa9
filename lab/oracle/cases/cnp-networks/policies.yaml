apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: to-networks}
spec:
  tier: Admin
  priority: 0
  subject: {pods: {namespaceSelector: {matchLabels: {ns: x}}, podSelector: {matchLabels: {pod: a}}}}
  egress:
  - action: Accept
    to:
    - networks: ["$y/a"]
    protocols:
    - tcp: {destinationPort: {number: 80}}
  - action: Deny
    to:
    - networks: ["$pods"]
