---
apiVersion: v1
kind: Namespace
metadata:
  name: "amb"
  labels: {"istio.io/dataplane-mode": "ambient", "kubernetes.io/metadata.name": "amb"}
---
apiVersion: v1
kind: Namespace
metadata:
  name: "way"
  labels: {"istio.io/dataplane-mode": "ambient", "istio.io/use-waypoint": "waypoint", "kubernetes.io/metadata.name": "way"}
---
apiVersion: v1
kind: Namespace
metadata:
  name: "svc"
  labels: {"istio.io/dataplane-mode": "ambient", "kubernetes.io/metadata.name": "svc"}
---
apiVersion: v1
kind: Namespace
metadata:
  name: "side"
  labels: {"istio-injection": "enabled", "kubernetes.io/metadata.name": "side"}
---
apiVersion: v1
kind: Namespace
metadata:
  name: "ops"
  labels: {"kubernetes.io/metadata.name": "ops"}
---
apiVersion: v1
kind: Namespace
metadata:
  name: "edge"
  labels: {"kubernetes.io/metadata.name": "edge"}
---
apiVersion: v1
kind: Namespace
metadata:
  name: "plain"
  labels: {"kubernetes.io/metadata.name": "plain"}
---
apiVersion: v1
kind: Namespace
metadata:
  name: "istio-system"
  labels: {"kubernetes.io/metadata.name": "istio-system"}
---
apiVersion: v1
kind: Pod
metadata:
  name: "frontend"
  namespace: "amb"
  labels: {"app": "frontend"}
spec: {"serviceAccountName": "frontend"}
status: {"podIPs": [{"ip": "10.244.2.5"}]}
---
apiVersion: v1
kind: Pod
metadata:
  name: "other"
  namespace: "amb"
  labels: {"app": "other"}
spec: {"serviceAccountName": "other"}
status: {"podIPs": [{"ip": "10.244.1.10"}]}
---
apiVersion: v1
kind: Pod
metadata:
  name: "web"
  namespace: "amb"
  labels: {"app": "web"}
spec: {"serviceAccountName": "web"}
status: {"podIPs": [{"ip": "10.244.1.6"}]}
---
apiVersion: v1
kind: Pod
metadata:
  name: "edge"
  namespace: "edge"
  labels: {"gateway.istio.io/managed": "istio.io-gateway-controller", "gateway.networking.k8s.io/gateway-class-name": "istio", "gateway.networking.k8s.io/gateway-name": "edge", "istio.io/dataplane-mode": "none", "sidecar.istio.io/inject": "false"}
spec: {"serviceAccountName": "edge-istio"}
status: {"podIPs": [{"ip": "10.244.2.11"}]}
---
apiVersion: v1
kind: Pod
metadata:
  name: "waypoint"
  namespace: "ops"
  labels: {"gateway.istio.io/managed": "istio.io-mesh-controller", "gateway.networking.k8s.io/gateway-class-name": "istio-waypoint", "gateway.networking.k8s.io/gateway-name": "waypoint", "istio.io/dataplane-mode": "none", "sidecar.istio.io/inject": "false"}
spec: {"serviceAccountName": "waypoint"}
status: {"podIPs": [{"ip": "10.244.2.10"}]}
---
apiVersion: v1
kind: Pod
metadata:
  name: "client"
  namespace: "plain"
  labels: {"app": "client"}
spec: {"serviceAccountName": "client"}
status: {"podIPs": [{"ip": "10.244.2.8"}]}
---
apiVersion: v1
kind: Pod
metadata:
  name: "frontend"
  namespace: "side"
  labels: {"app": "frontend", "networking.istio.io/tunnel": "http", "security.istio.io/tlsMode": "istio"}
  annotations: {"sidecar.istio.io/status": "{}"}
spec: {"serviceAccountName": "frontend"}
status: {"podIPs": [{"ip": "10.244.2.7"}]}
---
apiVersion: v1
kind: Pod
metadata:
  name: "web"
  namespace: "side"
  labels: {"app": "web", "networking.istio.io/tunnel": "http", "security.istio.io/tlsMode": "istio"}
  annotations: {"sidecar.istio.io/status": "{}"}
spec: {"serviceAccountName": "web"}
status: {"podIPs": [{"ip": "10.244.1.9"}]}
---
apiVersion: v1
kind: Pod
metadata:
  name: "web"
  namespace: "svc"
  labels: {"app": "web"}
spec: {"serviceAccountName": "web"}
status: {"podIPs": [{"ip": "10.244.1.8"}]}
---
apiVersion: v1
kind: Pod
metadata:
  name: "frontend"
  namespace: "way"
  labels: {"app": "frontend"}
spec: {"serviceAccountName": "frontend"}
status: {"podIPs": [{"ip": "10.244.2.6"}]}
---
apiVersion: v1
kind: Pod
metadata:
  name: "waypoint"
  namespace: "way"
  labels: {"gateway.istio.io/managed": "istio.io-mesh-controller", "gateway.networking.k8s.io/gateway-class-name": "istio-waypoint", "gateway.networking.k8s.io/gateway-name": "waypoint", "istio.io/dataplane-mode": "none", "istio.io/waypoint-for": "all", "sidecar.istio.io/inject": "false"}
spec: {"serviceAccountName": "waypoint"}
status: {"podIPs": [{"ip": "10.244.2.9"}]}
---
apiVersion: v1
kind: Pod
metadata:
  name: "web"
  namespace: "way"
  labels: {"app": "web"}
spec: {"serviceAccountName": "web"}
status: {"podIPs": [{"ip": "10.244.1.7"}]}
---
apiVersion: v1
kind: Service
metadata:
  name: "web"
  namespace: "amb"
spec: {"clusterIP": "10.96.255.185", "selector": {"app": "web"}, "ports": [{"name": "http", "port": 80, "protocol": "TCP", "targetPort": 8080}, {"name": "tcp", "port": 5432, "protocol": "TCP", "targetPort": 5432}]}
---
apiVersion: v1
kind: Service
metadata:
  name: "web"
  namespace: "way"
spec: {"clusterIP": "10.96.249.98", "selector": {"app": "web"}, "ports": [{"name": "http", "port": 80, "protocol": "TCP", "targetPort": 8080}, {"name": "tcp", "port": 5432, "protocol": "TCP", "targetPort": 5432}]}
---
apiVersion: v1
kind: Service
metadata:
  name: "web"
  namespace: "svc"
  labels: {"istio.io/use-waypoint": "waypoint", "istio.io/use-waypoint-namespace": "ops"}
spec: {"clusterIP": "10.96.220.233", "selector": {"app": "web"}, "ports": [{"name": "http", "port": 80, "protocol": "TCP", "targetPort": 8080}, {"name": "tcp", "port": 5432, "protocol": "TCP", "targetPort": 5432}]}
---
apiVersion: v1
kind: Service
metadata:
  name: "web"
  namespace: "side"
spec: {"clusterIP": "10.96.119.150", "selector": {"app": "web"}, "ports": [{"name": "http", "port": 80, "protocol": "TCP", "targetPort": 8080}, {"name": "tcp", "port": 5432, "protocol": "TCP", "targetPort": 5432}]}
