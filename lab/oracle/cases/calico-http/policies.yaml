apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: requests, namespace: x}
spec:
  selector: pod == 'a'
  ingress:
  - {action: Allow, http: {methods: [GET], paths: [{prefix: /}]}}
  - {action: Allow, source: {namespaceSelector: ns == 'y'}}
