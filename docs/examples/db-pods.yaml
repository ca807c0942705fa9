# A database, a web server, and a second web server whose label has a typo.
apiVersion: v1
kind: Pod
metadata: {name: db, namespace: default, labels: {app: db}}
---
apiVersion: v1
kind: Pod
metadata: {name: web1, namespace: default, labels: {app: web}}
---
apiVersion: v1
kind: Pod
metadata: {name: web2, namespace: default, labels: {app: wbe}}
