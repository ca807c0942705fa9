apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: log, namespace: x}
spec:
  ingress:
  - {action: Log}
