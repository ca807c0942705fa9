# Ambient mode: a waypoint for the namespace `shop` that asks the agent of its node about each request. Then have pods use it:
#   kubectl label namespace shop istio.io/use-waypoint=waypoint
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: waypoint
  namespace: shop
  # For calls to pods' own addresses, too. Tartan refuses those that go past the waypoint.
  labels: {istio.io/waypoint-for: all}
  # Tells the agent who the client is. Istio knows it since 1.30; without it, rules about service accounts allow nobody.
  annotations: {ambient.istio.io/xfcc-include-client-identity: "true"}
spec:
  gatewayClassName: istio-waypoint
  listeners: [{name: mesh, port: 15008, protocol: HBONE}]
---
# Waypoints need a policy that names them: one with a selector, or without, is not for them.
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: tartan, namespace: shop}
spec:
  targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: waypoint}]
  action: CUSTOM
  provider: {name: tartan}
  rules: [{}]
