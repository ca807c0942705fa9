apiVersion: projectcalico.org/v3
kind: Tier
metadata: {name: first}
spec:
  order: 1
---
apiVersion: projectcalico.org/v3
kind: StagedNetworkPolicy
metadata: {name: closed, namespace: x}
spec:
  tier: first
  types: [Ingress, Egress]
---
apiVersion: projectcalico.org/v3
kind: StagedGlobalNetworkPolicy
metadata: {name: closed}
spec:
  ingress:
  - {action: Deny}
---
apiVersion: projectcalico.org/v3
kind: StagedKubernetesNetworkPolicy
metadata: {name: closed, namespace: y}
spec:
  podSelector: {}
  policyTypes: [Ingress]
