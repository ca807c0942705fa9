apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: closed, namespace: x}
spec:
  selector: pod == 'a'
