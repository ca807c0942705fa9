apiVersion: projectcalico.org/v3
kind: GlobalNetworkSet
metadata: {name: friends, labels: {is: friend}}
spec:
  nets: ["$y/a", "$everything", "$pods", "$outside"]
