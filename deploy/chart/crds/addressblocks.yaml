apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: addressblocks.tartan.dev
spec:
  group: tartan.dev
  scope: Cluster
  names: {kind: AddressBlock, plural: addressblocks}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    additionalPrinterColumns:
    - {name: Network, type: string, jsonPath: .spec.network}
    - {name: Block, type: string, jsonPath: .spec.cidr}
    - {name: Node, type: string, jsonPath: .spec.nodeName}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        description: A range of pod addresses that one node has claimed. Its agent writes it.
        properties:
          spec:
            description: The claim.
            type: object
            required: [network, cidr, node, nodeName]
            properties:
              network: {type: string, description: The name of the ClusterNetwork.}
              cidr: {type: string, format: cidr, description: The block.}
              node: {type: string, description: The node's stable ID.}
              nodeName: {type: string, description: The node's name.}
