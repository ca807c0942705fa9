apiVersion: projectcalico.org/v3
kind: Tier
metadata: {name: nowhere}
spec:
  order: 1
