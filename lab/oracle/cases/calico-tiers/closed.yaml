apiVersion: projectcalico.org/v3
kind: Tier
metadata: {name: early}
spec:
  order: 10
  defaultAction: Deny
