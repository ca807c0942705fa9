apiVersion: projectcalico.org/v3
kind: Tier
metadata: {name: late}
spec:
  order: 1
