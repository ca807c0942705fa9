apiVersion: projectcalico.org/v3
kind: GlobalNetworkPolicy
metadata: {name: by-labels}
spec:
  selector: pod == 'a' && projectcalico.org/namespace == 'x'
  ingress:
  - {action: Allow, source: {selector: "pod in {'a', 'b'} && !has(quiet)"}}
