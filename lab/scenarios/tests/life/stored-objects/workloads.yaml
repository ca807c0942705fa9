apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {team: sales}}
---
apiVersion: v1
kind: Namespace
metadata: {name: deleted}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: cart, labels: {role: frontend}}
---
apiVersion: v1
kind: Pod
metadata: {name: cart, labels: {app: cart}}
spec: {serviceAccountName: cart}
