# Istio's mesh configuration: sidecars and waypoints may ask the node's agent. These are values for Istio's chart `istiod`:
#   helm upgrade istiod istio/istiod --namespace istio-system --reuse-values --values mesh-config.yaml
# The list replaces the one that is there: add your other providers to it. Each pod may have only one (see the guide).
meshConfig:
  extensionProviders:
  - name: tartan
    envoyExtAuthzGrpc:
      service: authz.tartan.internal
      port: 1
      # How long a request waits while the agent is replaced. Istio's default is 600 s.
      timeout: 30s
      failOpen: false
      statusOnError: "503"
