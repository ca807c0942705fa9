apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: nodeendpoints.tartan.dev
spec:
  group: tartan.dev
  scope: Cluster
  names: {kind: NodeEndpoints, plural: nodeendpoints}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    additionalPrinterColumns:
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        description: The interfaces of a node's pods, for the policies of other nodes. Its agent writes it.
        properties:
          endpoints:
            type: array
            items:
              type: object
              required: [container, interface, pod, network, addresses]
              properties:
                container: {type: string}
                interface: {type: string}
                pod: {type: string}
                network: {type: string}
                addresses: {type: array, items: {type: string}}
                labels: {type: object, additionalProperties: {type: string}}
                ports:
                  type: array
                  items:
                    type: object
                    required: [name, protocol, port]
                    properties:
                      name: {type: string}
                      protocol: {type: string}
                      port: {type: integer}
                serviceAccount: {type: string}
                names: {type: array, items: {type: string}}
                mac: {type: string}
                sinceMs: {type: integer, format: int64}
