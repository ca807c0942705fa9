# Requests wait while the agent of their node restarts, instead of getting 503. Istio's provider has no such setting. This holds for
# every external authorizer that sidecars and waypoints ask.
apiVersion: networking.istio.io/v1alpha3
kind: EnvoyFilter
metadata: {name: tartan-authz-retries, namespace: istio-system}
spec:
  configPatches:
  - applyTo: HTTP_FILTER
    match:
      context: SIDECAR_INBOUND
      listener:
        filterChain:
          filter:
            name: envoy.filters.network.http_connection_manager
            subFilter: {name: envoy.filters.http.ext_authz}
    patch:
      operation: MERGE
      value:
        name: envoy.filters.http.ext_authz
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.http.ext_authz.v3.ExtAuthz
          grpc_service:
            retry_policy:
              retry_on: connect-failure,reset,unavailable
              num_retries: 300
              retry_back_off: {base_interval: 0.02s, max_interval: 0.25s}
---
# The same for waypoints, which need a filter that names them.
apiVersion: networking.istio.io/v1alpha3
kind: EnvoyFilter
metadata: {name: tartan-authz-retries-waypoints, namespace: istio-system}
spec:
  targetRefs: [{group: gateway.networking.k8s.io, kind: GatewayClass, name: istio-waypoint}]
  configPatches:
  - applyTo: HTTP_FILTER
    match:
      context: SIDECAR_INBOUND
      listener:
        filterChain:
          filter:
            name: envoy.filters.network.http_connection_manager
            subFilter: {name: envoy.filters.http.ext_authz}
    patch:
      operation: MERGE
      value:
        name: envoy.filters.http.ext_authz
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.http.ext_authz.v3.ExtAuthz
          grpc_service:
            retry_policy:
              retry_on: connect-failure,reset,unavailable
              num_retries: 300
              retry_back_off: {base_interval: 0.02s, max_interval: 0.25s}
