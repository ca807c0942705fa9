apiVersion: v1
kind: Service
metadata: {name: web, namespace: y}
spec:
  selector: {pod: a}
  ports:
  - {port: 8080, targetPort: serve-80-tcp}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: to-it, namespace: x}
spec:
  selector: pod == 'a'
  egress:
  - {action: Allow, destination: {services: {name: web, namespace: y}}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: from-it, namespace: x}
spec:
  selector: pod == 'b'
  ingress:
  - {action: Allow, protocol: TCP, source: {services: {name: web, namespace: y}}, destination: {ports: [80]}}
---
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: of-the-namespace, namespace: y}
spec:
  selector: pod == 'c'
  ingress:
  - {action: Allow, source: {services: {name: web, namespace: y}}}
