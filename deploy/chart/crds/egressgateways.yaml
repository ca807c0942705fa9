apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: egressgateways.tartan.dev
spec:
  group: tartan.dev
  scope: Cluster
  names: {kind: EgressGateway, plural: egressgateways}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    additionalPrinterColumns:
    - {name: Namespaces, type: string, jsonPath: .spec.namespaceSelector}
    - {name: Selector, type: string, jsonPath: .spec.selector}
    - {name: Nodes, type: string, jsonPath: .spec.nodeSelector}
    - {name: Addresses, type: string, jsonPath: .spec.addresses}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        description: Sends the connections of selected pods out of the cluster through one node, with a fixed source address.
        properties:
          spec:
            description: The pods, the destinations, the nodes and the addresses.
            type: object
            properties:
              # The pattern is Calico's selector grammar, except that it cannot match parentheses.
              namespaceSelector:
                description: Selects the pods' namespaces. The default is all.
                type: string
                pattern: &selector '^([ \t]*|[ \t!(]*((all|global)\([ \t]*\)|has\([ \t]*[A-Za-z0-9_./-]+[ \t]*\)|[A-Za-z0-9_./-]+([ \t]*[=!]=|[ \t]+(contains|(starts|ends)[ \t]*with))[ \t]*(''[^'']*''|"[^"]*")|[A-Za-z0-9_./-]+[ \t]+(not[ \t]*)?in[ \t]*\{([ \t]*(''[^'']*''|"[^"]*")[ \t]*,)*([ \t]*(''[^'']*''|"[^"]*"))?[ \t]*\})[ \t)]*((&&|\|\|)[ \t!(]*((all|global)\([ \t]*\)|has\([ \t]*[A-Za-z0-9_./-]+[ \t]*\)|[A-Za-z0-9_./-]+([ \t]*[=!]=|[ \t]+(contains|(starts|ends)[ \t]*with))[ \t]*(''[^'']*''|"[^"]*")|[A-Za-z0-9_./-]+[ \t]+(not[ \t]*)?in[ \t]*\{([ \t]*(''[^'']*''|"[^"]*")[ \t]*,)*([ \t]*(''[^'']*''|"[^"]*"))?[ \t]*\})[ \t)]*)*)$'
              selector:
                description: Selects the pods. The default is all.
                type: string
                pattern: *selector
              destinations:
                description: The selected address ranges. The default is everything outside the cluster.
                type: array
                maxItems: 256
                items:
                  type: string
                  anyOf: [{format: cidr}, {format: ipv4}, {format: ipv6}]
              excludedDestinations:
                description: The exceptions from `destinations`.
                type: array
                maxItems: 64
                items:
                  type: string
                  anyOf: [{format: cidr}, {format: ipv4}, {format: ipv6}]
              nodeSelector:
                description: Selects the nodes that may be the gateway. The default is all.
                type: string
                pattern: *selector
              addresses:
                description: The source addresses, at most one in each family. The default is the active node's own.
                type: array
                maxItems: 2
                x-kubernetes-validations:
                - message: write at most one address in each family
                  rule: size(self) < 2 || self[0].contains(':') != self[1].contains(':')
                items:
                  type: string
                  maxLength: 45
                  anyOf: [{format: ipv4}, {format: ipv6}]
