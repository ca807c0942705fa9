apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: some-ports}
spec:
  tier: Admin
  priority: 0
  subject: {pods: {namespaceSelector: {matchLabels: {ns: x}}, podSelector: {matchLabels: {pod: a}}}}
  ingress:
  - action: Accept
    from:
    - namespaces: {}
    protocols:
    - tcp: {destinationPort: {number: 80}}
    - udp: {destinationPort: {range: {start: 81, end: 90}}}
    - destinationNamedPort: serve-81-sctp
  - action: Deny
    from:
    - namespaces: {}
