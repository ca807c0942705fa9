apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: nodestates.tartan.dev
spec:
  group: tartan.dev
  scope: Cluster
  names: {kind: NodeState, plural: nodestates}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns:
    - {name: Ready, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].status'}
    - {name: Reason, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].reason'}
    - {name: Address, type: string, jsonPath: '.spec.node.addresses[0]'}
    - {name: MTU, type: integer, jsonPath: .spec.node.mtu}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        description: What a node tells the others, and its health in short. Its agent writes it.
        properties:
          spec:
            type: object
            properties:
              node:
                type: object
                required: [id, name, addresses, mtu]
                properties:
                  id: {type: string}
                  name: {type: string}
                  addresses: {type: array, items: {type: string}}
                  publicAddresses: {type: array, items: {type: string}}
                  mtu: {type: integer}
                  labels: {type: object, additionalProperties: {type: string}}
                  sleeve:
                    type: object
                    nullable: true
                    required: [port]
                    properties:
                      port: {type: integer}
                      key: {type: string}
                  unreachable: {type: array, items: {type: string}}
                  knows: {type: integer}
              podCIDRs: {type: array, items: {type: string}}
              bgp:
                type: object
                # Kubernetes 1.20 leaves null in place of an object whose keys an apply takes away.
                nullable: true
                properties:
                  asNumber: {type: integer, format: int64}
                  routeReflectorClusterID: {type: string}
          status:
            type: object
            properties:
              conditions:
                type: array
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [type]
                items:
                  type: object
                  required: [type, status]
                  properties:
                    type: {type: string}
                    status: {type: string, enum: ["True", "False", Unknown]}
                    reason: {type: string}
                    message: {type: string}
                    observedGeneration: {type: integer, format: int64}
                    lastTransitionTime: {type: string, format: date-time}
