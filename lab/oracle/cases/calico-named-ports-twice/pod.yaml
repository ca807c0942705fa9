apiVersion: v1
kind: Pod
metadata: {name: a, namespace: x, labels: {pod: a}}
spec:
  containers:
  - ports: [{name: web, containerPort: 80}]
  - ports: [{name: web, containerPort: 81}]
