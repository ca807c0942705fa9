# CRDs for Calico objects and ClusterNetworkPolicy, for clusters that lack them:
# `tartan manifest --calico-crds | kubectl create -f -` creates missing CRDs, and reports an error for existing ones.
# Do not apply them over Calico's own: theirs have more fields.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: bgpconfigurations.projectcalico.org}
spec:
  group: projectcalico.org
  scope: Cluster
  names:
    kind: BGPConfiguration
    plural: bgpconfigurations
    shortNames: [bgpconfig, bgpconfigs]
  versions:
  - name: v3
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - {name: AS, type: string, jsonPath: .spec.asNumber}
    - {name: Mesh, type: boolean, jsonPath: .spec.nodeToNodeMeshEnabled}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            properties:
              nodeToNodeMeshEnabled: {type: boolean, description: Whether every node peers with every other.}
              asNumber: {x-kubernetes-int-or-string: true, description: The number of the autonomous system.}
              serviceClusterIPs:
                type: array
                items:
                  type: object
                  properties:
                    cidr: {type: string, description: A range of addresses.}
                description: Ranges of cluster IPs that nodes announce.
              serviceExternalIPs:
                type: array
                items:
                  type: object
                  properties:
                    cidr: {type: string, description: A range of addresses.}
                description: Ranges of external IPs that nodes announce.
              serviceLoadBalancerIPs:
                type: array
                items:
                  type: object
                  properties:
                    cidr: {type: string, description: A range of addresses.}
                description: Ranges of LoadBalancer addresses that nodes announce.
              communities:
                type: array
                items:
                  type: object
                  properties:
                    name: {type: string, description: The name.}
                    value: {type: string, description: The community.}
                description: Names for communities.
              prefixAdvertisements:
                type: array
                items:
                  type: object
                  properties:
                    cidr: {type: string, description: A range of addresses.}
                    communities:
                      type: array
                      items: {type: string}
                      description: Communities.
                description: The communities with which nodes announce prefixes in a range.
              nodeMeshPassword:
                type: object
                required: [secretKeyRef]
                properties:
                  secretKeyRef:
                    type: object
                    required: [name, key]
                    properties:
                      name: {type: string, description: The name of the Secret.}
                      key: {type: string, description: The key with the password.}
                    description: A key of a Secret listed in the manifest setting `secrets`.
                description: The password for the sessions between nodes.
              nodeMeshMaxRestartTime: {type: string, description: The graceful restart time of the sessions between nodes.}
              logSeverityScreen: {type: string, description: 'Accepted for compatibility, and has no effect.'}
              listenPort: {type: integer, description: 'Accepted for compatibility, and has no effect.'}
              bindMode: {type: string, description: 'Accepted for compatibility, and has no effect.'}
              ignoredInterfaces:
                type: array
                items: {type: string}
                description: Accepted for compatibility, and has no effect.
              programClusterRoutes: {x-kubernetes-preserve-unknown-fields: true, description: 'Accepted for compatibility, and has no effect.'}
              serviceLoadBalancerAggregation: {type: string, description: 'With Disabled, nodes announce each LoadBalancer address instead of the ranges.'}
              localWorkloadPeeringIPV4: {type: string, description: 'Accepted for compatibility, and has no effect.'}
              localWorkloadPeeringIPV6: {type: string, description: 'Accepted for compatibility, and has no effect.'}
              ipv4NormalRoutePriority: {x-kubernetes-preserve-unknown-fields: true, description: 'Accepted for compatibility, and has no effect.'}
              ipv6NormalRoutePriority: {x-kubernetes-preserve-unknown-fields: true, description: 'Accepted for compatibility, and has no effect.'}
            description: The settings of the object.
          status: {type: object, x-kubernetes-preserve-unknown-fields: true, description: 'Written by other programs, and ignored.'}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: bgppeers.projectcalico.org}
spec:
  group: projectcalico.org
  scope: Cluster
  names: {kind: BGPPeer, plural: bgppeers}
  versions:
  - name: v3
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - {name: Peer, type: string, jsonPath: .spec.peerIP}
    - {name: AS, type: string, jsonPath: .spec.asNumber}
    - {name: Nodes, type: string, jsonPath: .spec.nodeSelector}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            properties:
              node: {type: string, description: The name of the node that the object applies to.}
              nodeSelector: {type: string, pattern: &selector '^([ \t]*|[ \t!(]*((all|global)\([ \t]*\)|has\([ \t]*[A-Za-z0-9_./-]+[ \t]*\)|[A-Za-z0-9_./-]+([ \t]*[=!]=|[ \t]+(contains|(starts|ends)[ \t]*with))[ \t]*(''[^'']*''|"[^"]*")|[A-Za-z0-9_./-]+[ \t]+(not[ \t]*)?in[ \t]*\{([ \t]*(''[^'']*''|"[^"]*")[ \t]*,)*([ \t]*(''[^'']*''|"[^"]*"))?[ \t]*\})[ \t)]*((&&|\|\|)[ \t!(]*((all|global)\([ \t]*\)|has\([ \t]*[A-Za-z0-9_./-]+[ \t]*\)|[A-Za-z0-9_./-]+([ \t]*[=!]=|[ \t]+(contains|(starts|ends)[ \t]*with))[ \t]*(''[^'']*''|"[^"]*")|[A-Za-z0-9_./-]+[ \t]+(not[ \t]*)?in[ \t]*\{([ \t]*(''[^'']*''|"[^"]*")[ \t]*,)*([ \t]*(''[^'']*''|"[^"]*"))?[ \t]*\})[ \t)]*)*)$', description: Selects the nodes that the object applies to.}
              peerIP: {type: string, description: The address of the peer.}
              asNumber: {x-kubernetes-int-or-string: true, description: The number of the autonomous system.}
              peerSelector: {type: string, pattern: *selector, description: Selects the nodes that are peers.}
              password:
                type: object
                required: [secretKeyRef]
                properties:
                  secretKeyRef:
                    type: object
                    required: [name, key]
                    properties:
                      name: {type: string, description: The name of the Secret.}
                      key: {type: string, description: The key with the password.}
                    description: A key of a Secret listed in the manifest setting `secrets`.
                description: The password for TCP MD5.
              ttlSecurity: {type: integer, description: Nodes accept packets only from a peer that is at most this many links away.}
              maxRestartTime: {type: string, description: How long the peer keeps a node's routes while its agent restarts.}
              filters:
                type: array
                items: {type: string}
                description: Names of BGPFilters, in the order of evaluation.
              nextHopMode:
                type: string
                enum: [Auto, Self, Keep]
                description: The next hop of routes that a node re-advertises. Auto, Self or Keep.
              keepOriginalNextHop: {type: boolean, description: The same as the nextHopMode Keep.}
              reversePeering:
                type: string
                enum: [Auto, Manual]
                description: With Auto, the object also configures a peer that is a node.
              sourceAddress: {type: string, description: 'Accepted for compatibility, and has no effect.'}
              keepaliveTime: {type: string, description: 'Accepted for compatibility, and has no effect.'}
              localASNumber: {x-kubernetes-int-or-string: true, description: Not supported. Agents do not accept an object that sets it.}
              localWorkloadSelector: {type: string, description: Not supported. Agents do not accept an object that sets it.}
              numAllowedLocalASNumbers: {type: integer, description: How often a route's AS path may contain the node's own AS.}
              reachableBy: {type: string, description: The gateway through which nodes reach the peer.}
            description: The settings of the object.
          status: {type: object, x-kubernetes-preserve-unknown-fields: true, description: 'Written by other programs, and ignored.'}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: bgpfilters.projectcalico.org}
spec:
  group: projectcalico.org
  scope: Cluster
  names: {kind: BGPFilter, plural: bgpfilters}
  versions:
  - name: v3
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            properties:
              exportV4:
                type: array
                items:
                  type: object
                  required: [action]
                  properties:
                    action:
                      type: string
                      enum: [Accept, Reject]
                      description: What happens if the rule matches.
                    cidr: {type: string, description: A range of addresses.}
                    matchOperator:
                      type: string
                      enum: [Equal, NotEqual, In, NotIn]
                      description: How prefixes compare with cidr. Equal, NotEqual, In or NotIn.
                    prefixLength:
                      type: object
                      properties:
                        min: {type: integer, description: The shortest length.}
                        max: {type: integer, description: The longest length.}
                      description: The prefix lengths that match.
                    source:
                      type: string
                      enum: [RemotePeers]
                      description: With RemotePeers, matches only routes that the node has learned.
                    peerType:
                      type: string
                      enum: [eBGP, iBGP]
                      description: Matches only eBGP or only iBGP peers.
                    communities:
                      type: object
                      properties:
                        values:
                          type: array
                          items: {type: string}
                          description: The values that match.
                      description: Matches routes with a community.
                    asPathPrefix:
                      type: array
                      items: {x-kubernetes-int-or-string: true}
                      description: Matches routes whose AS path starts with these numbers.
                    operations:
                      type: array
                      maxItems: 10
                      items:
                        type: object
                        properties:
                          addCommunity:
                            type: object
                            properties:
                              value: {type: string, description: The community.}
                            description: Adds a community.
                          prependASPath:
                            type: object
                            properties:
                              prefix:
                                type: array
                                items: {x-kubernetes-int-or-string: true}
                                description: The AS numbers.
                            description: Prepends numbers to the AS path.
                          setPriority:
                            type: object
                            properties:
                              value: {type: integer, description: The priority.}
                            description: Sets the priority. The lowest one wins.
                      description: Changes to routes that match.
                    interface: {type: string, description: Not supported. Agents do not accept an object that sets it.}
                    priority: {type: integer, description: Not supported. Agents do not accept an object that sets it.}
                description: Rules for IPv4 routes to the peer.
              importV4:
                type: array
                items:
                  type: object
                  required: [action]
                  properties:
                    action:
                      type: string
                      enum: [Accept, Reject]
                      description: What happens if the rule matches.
                    cidr: {type: string, description: A range of addresses.}
                    matchOperator:
                      type: string
                      enum: [Equal, NotEqual, In, NotIn]
                      description: How prefixes compare with cidr. Equal, NotEqual, In or NotIn.
                    prefixLength:
                      type: object
                      properties:
                        min: {type: integer, description: The shortest length.}
                        max: {type: integer, description: The longest length.}
                      description: The prefix lengths that match.
                    source:
                      type: string
                      enum: [RemotePeers]
                      description: With RemotePeers, matches only routes that the node has learned.
                    peerType:
                      type: string
                      enum: [eBGP, iBGP]
                      description: Matches only eBGP or only iBGP peers.
                    communities:
                      type: object
                      properties:
                        values:
                          type: array
                          items: {type: string}
                          description: The values that match.
                      description: Matches routes with a community.
                    asPathPrefix:
                      type: array
                      items: {x-kubernetes-int-or-string: true}
                      description: Matches routes whose AS path starts with these numbers.
                    operations:
                      type: array
                      maxItems: 10
                      items:
                        type: object
                        properties:
                          addCommunity:
                            type: object
                            properties:
                              value: {type: string, description: The community.}
                            description: Adds a community.
                          prependASPath:
                            type: object
                            properties:
                              prefix:
                                type: array
                                items: {x-kubernetes-int-or-string: true}
                                description: The AS numbers.
                            description: Prepends numbers to the AS path.
                          setPriority:
                            type: object
                            properties:
                              value: {type: integer, description: The priority.}
                            description: Sets the priority. The lowest one wins.
                      description: Changes to routes that match.
                    interface: {type: string, description: Not supported. Agents do not accept an object that sets it.}
                    priority: {type: integer, description: Not supported. Agents do not accept an object that sets it.}
                description: Rules for IPv4 routes from the peer.
              exportV6:
                type: array
                items:
                  type: object
                  required: [action]
                  properties:
                    action:
                      type: string
                      enum: [Accept, Reject]
                      description: What happens if the rule matches.
                    cidr: {type: string, description: A range of addresses.}
                    matchOperator:
                      type: string
                      enum: [Equal, NotEqual, In, NotIn]
                      description: How prefixes compare with cidr. Equal, NotEqual, In or NotIn.
                    prefixLength:
                      type: object
                      properties:
                        min: {type: integer, description: The shortest length.}
                        max: {type: integer, description: The longest length.}
                      description: The prefix lengths that match.
                    source:
                      type: string
                      enum: [RemotePeers]
                      description: With RemotePeers, matches only routes that the node has learned.
                    peerType:
                      type: string
                      enum: [eBGP, iBGP]
                      description: Matches only eBGP or only iBGP peers.
                    communities:
                      type: object
                      properties:
                        values:
                          type: array
                          items: {type: string}
                          description: The values that match.
                      description: Matches routes with a community.
                    asPathPrefix:
                      type: array
                      items: {x-kubernetes-int-or-string: true}
                      description: Matches routes whose AS path starts with these numbers.
                    operations:
                      type: array
                      maxItems: 10
                      items:
                        type: object
                        properties:
                          addCommunity:
                            type: object
                            properties:
                              value: {type: string, description: The community.}
                            description: Adds a community.
                          prependASPath:
                            type: object
                            properties:
                              prefix:
                                type: array
                                items: {x-kubernetes-int-or-string: true}
                                description: The AS numbers.
                            description: Prepends numbers to the AS path.
                          setPriority:
                            type: object
                            properties:
                              value: {type: integer, description: The priority.}
                            description: Sets the priority. The lowest one wins.
                      description: Changes to routes that match.
                    interface: {type: string, description: Not supported. Agents do not accept an object that sets it.}
                    priority: {type: integer, description: Not supported. Agents do not accept an object that sets it.}
                description: Rules for IPv6 routes to the peer.
              importV6:
                type: array
                items:
                  type: object
                  required: [action]
                  properties:
                    action:
                      type: string
                      enum: [Accept, Reject]
                      description: What happens if the rule matches.
                    cidr: {type: string, description: A range of addresses.}
                    matchOperator:
                      type: string
                      enum: [Equal, NotEqual, In, NotIn]
                      description: How prefixes compare with cidr. Equal, NotEqual, In or NotIn.
                    prefixLength:
                      type: object
                      properties:
                        min: {type: integer, description: The shortest length.}
                        max: {type: integer, description: The longest length.}
                      description: The prefix lengths that match.
                    source:
                      type: string
                      enum: [RemotePeers]
                      description: With RemotePeers, matches only routes that the node has learned.
                    peerType:
                      type: string
                      enum: [eBGP, iBGP]
                      description: Matches only eBGP or only iBGP peers.
                    communities:
                      type: object
                      properties:
                        values:
                          type: array
                          items: {type: string}
                          description: The values that match.
                      description: Matches routes with a community.
                    asPathPrefix:
                      type: array
                      items: {x-kubernetes-int-or-string: true}
                      description: Matches routes whose AS path starts with these numbers.
                    operations:
                      type: array
                      maxItems: 10
                      items:
                        type: object
                        properties:
                          addCommunity:
                            type: object
                            properties:
                              value: {type: string, description: The community.}
                            description: Adds a community.
                          prependASPath:
                            type: object
                            properties:
                              prefix:
                                type: array
                                items: {x-kubernetes-int-or-string: true}
                                description: The AS numbers.
                            description: Prepends numbers to the AS path.
                          setPriority:
                            type: object
                            properties:
                              value: {type: integer, description: The priority.}
                            description: Sets the priority. The lowest one wins.
                      description: Changes to routes that match.
                    interface: {type: string, description: Not supported. Agents do not accept an object that sets it.}
                    priority: {type: integer, description: Not supported. Agents do not accept an object that sets it.}
                description: Rules for IPv6 routes from the peer.
            description: The settings of the object.
          status: {type: object, x-kubernetes-preserve-unknown-fields: true, description: 'Written by other programs, and ignored.'}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: ippools.projectcalico.org}
spec:
  group: projectcalico.org
  scope: Cluster
  names: {kind: IPPool, plural: ippools}
  versions:
  - name: v3
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - {name: Range, type: string, jsonPath: .spec.cidr}
    - {name: Nodes, type: string, jsonPath: .spec.nodeSelector}
    - {name: Disabled, type: boolean, jsonPath: .spec.disabled}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            properties:
              cidr: {type: string, description: A range of addresses.}
              blockSize: {type: integer, description: The prefix length of the blocks that nodes get.}
              vxlanMode:
                type: string
                enum: [Never, CrossSubnet, Always]
                description: When packets between nodes use VXLAN. Never, Always or CrossSubnet.
              ipipMode:
                type: string
                enum: [Never, CrossSubnet, Always]
                description: The same as vxlanMode. Tartan uses VXLAN for it, too.
              natOutgoing: {type: boolean, description: Whether traffic that leaves the cluster gets the node's address.}
              disabled: {type: boolean, description: Whether new pods get no address from the pool.}
              disableBGPExport: {type: boolean, description: Whether routers outside the cluster get no routes to the pool.}
              nodeSelector: {type: string, pattern: &selector '^([ \t]*|[ \t!(]*((all|global)\([ \t]*\)|has\([ \t]*[A-Za-z0-9_./-]+[ \t]*\)|[A-Za-z0-9_./-]+([ \t]*[=!]=|[ \t]+(contains|(starts|ends)[ \t]*with))[ \t]*(''[^'']*''|"[^"]*")|[A-Za-z0-9_./-]+[ \t]+(not[ \t]*)?in[ \t]*\{([ \t]*(''[^'']*''|"[^"]*")[ \t]*,)*([ \t]*(''[^'']*''|"[^"]*"))?[ \t]*\})[ \t)]*((&&|\|\|)[ \t!(]*((all|global)\([ \t]*\)|has\([ \t]*[A-Za-z0-9_./-]+[ \t]*\)|[A-Za-z0-9_./-]+([ \t]*[=!]=|[ \t]+(contains|(starts|ends)[ \t]*with))[ \t]*(''[^'']*''|"[^"]*")|[A-Za-z0-9_./-]+[ \t]+(not[ \t]*)?in[ \t]*\{([ \t]*(''[^'']*''|"[^"]*")[ \t]*,)*([ \t]*(''[^'']*''|"[^"]*"))?[ \t]*\})[ \t)]*)*)$', description: Selects the nodes that the object applies to.}
              allowedUses:
                type: array
                items:
                  type: string
                  enum: [Workload, Tunnel, LoadBalancer]
                description: A pool without Workload has no effect.
              assignmentMode:
                type: string
                enum: [Automatic, Manual]
                description: With Manual, only pods that ask for the pool get its addresses.
              namespaceSelector: {type: string, pattern: *selector, description: Selects namespaces by their labels.}
            description: The settings of the object.
          status: {type: object, x-kubernetes-preserve-unknown-fields: true, description: 'Written by other programs, and ignored.'}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: ipreservations.projectcalico.org}
spec:
  group: projectcalico.org
  scope: Cluster
  names: {kind: IPReservation, plural: ipreservations}
  versions:
  - name: v3
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - {name: Ranges, type: string, jsonPath: .spec.reservedCIDRs}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            properties:
              reservedCIDRs:
                type: array
                items: {type: string, anyOf: [{format: cidr}, {format: ipv4}, {format: ipv6}]}
                description: Addresses and ranges that pods get only if they ask for them.
            description: The settings of the object.
          status: {type: object, x-kubernetes-preserve-unknown-fields: true, description: 'Written by other programs, and ignored.'}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: ipamconfigurations.projectcalico.org}
spec:
  group: projectcalico.org
  scope: Cluster
  names:
    kind: IPAMConfiguration
    plural: ipamconfigurations
    shortNames: [ipamconfig]
  versions:
  - name: v3
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - {name: Blocks, type: integer, jsonPath: .spec.maxBlocksPerHost}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            properties:
              strictAffinity: {type: boolean, description: Whether pods get addresses only from the blocks of their node.}
              autoAllocateBlocks: {type: boolean, description: Whether nodes claim blocks when they need them.}
              maxBlocksPerHost: {type: integer, description: The maximum number of blocks of a node.}
              ipCooldownSeconds: {type: integer, description: How long a released address is not given to another pod.}
              kubeVirtVMAddressPersistence: {x-kubernetes-preserve-unknown-fields: true, description: 'Accepted for compatibility, and has no effect.'}
            description: The settings of the object.
          status: {type: object, x-kubernetes-preserve-unknown-fields: true, description: 'Written by other programs, and ignored.'}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: networkpolicies.projectcalico.org}
spec:
  group: projectcalico.org
  scope: Namespaced
  names:
    kind: NetworkPolicy
    plural: networkpolicies
    shortNames: [caliconetworkpolicy, caliconetworkpolicies]
  versions:
  - name: v3
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - {name: Tier, type: string, jsonPath: .spec.tier}
    - {name: Order, type: number, jsonPath: .spec.order}
    - {name: Selector, type: string, jsonPath: .spec.selector}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            properties:
              tier: {type: string, description: The tier of the policy.}
              order: {type: number, description: The position in the order of evaluation. The lowest comes first.}
              selector: {type: string, pattern: &selector '^([ \t]*|[ \t!(]*((all|global)\([ \t]*\)|has\([ \t]*[A-Za-z0-9_./-]+[ \t]*\)|[A-Za-z0-9_./-]+([ \t]*[=!]=|[ \t]+(contains|(starts|ends)[ \t]*with))[ \t]*(''[^'']*''|"[^"]*")|[A-Za-z0-9_./-]+[ \t]+(not[ \t]*)?in[ \t]*\{([ \t]*(''[^'']*''|"[^"]*")[ \t]*,)*([ \t]*(''[^'']*''|"[^"]*"))?[ \t]*\})[ \t)]*((&&|\|\|)[ \t!(]*((all|global)\([ \t]*\)|has\([ \t]*[A-Za-z0-9_./-]+[ \t]*\)|[A-Za-z0-9_./-]+([ \t]*[=!]=|[ \t]+(contains|(starts|ends)[ \t]*with))[ \t]*(''[^'']*''|"[^"]*")|[A-Za-z0-9_./-]+[ \t]+(not[ \t]*)?in[ \t]*\{([ \t]*(''[^'']*''|"[^"]*")[ \t]*,)*([ \t]*(''[^'']*''|"[^"]*"))?[ \t]*\})[ \t)]*)*)$', description: Selects by labels.}
              serviceAccountSelector: {type: string, pattern: *selector, description: Selects pods by the labels of their service account.}
              namespaceSelector: {type: string, pattern: *selector, description: Selects namespaces by their labels.}
              types:
                type: array
                items:
                  type: string
                  enum: [Ingress, Egress]
                description: The directions that the policy applies to.
              ingress:
                type: array
                maxItems: 16384
                items: &ingress-2
                  type: object
                  required: [action]
                  # Without a protocol, a rule can have only named ports.
                  anyOf:
                  - required: [protocol]
                  - properties:
                      source: &named-ports
                        properties:
                          ports: {items: {pattern: '[^0-9:]', minimum: 65536}}
                          notPorts: {maxItems: 0}
                      destination: *named-ports
                  x-kubernetes-validations:
                  - message: icmp and notICMP need a protocol
                    rule: "has(self.protocol) || !has(self.icmp) && !has(self.notICMP)"
                  - message: http needs the action Allow
                    rule: "!has(self.http) || self.action == 'Allow'"
                  properties:
                    action:
                      type: string
                      enum: [Allow, Deny, Log, Pass]
                      description: What happens if the rule matches.
                    ipVersion:
                      type: integer
                      enum: [4, 6]
                      description: Matches only IP version 4 or 6.
                    protocol: {x-kubernetes-int-or-string: true, pattern: '^((?i)tcp|udp|sctp|icmp|icmpv6|udplite|[0-9]{1,3})$', minimum: 1, maximum: 255, description: The IP protocol.}
                    notProtocol: {x-kubernetes-int-or-string: true, pattern: '^((?i)tcp|udp|sctp|icmp|icmpv6|udplite|[0-9]{1,3})$', minimum: 1, maximum: 255, description: Excludes an IP protocol.}
                    icmp:
                      type: object
                      properties:
                        type: {type: integer, minimum: 0, maximum: 255, description: The ICMP type.}
                        code: {type: integer, minimum: 0, maximum: 255, description: The ICMP code.}
                      description: Matches ICMP messages.
                    notICMP:
                      type: object
                      properties:
                        type: {type: integer, minimum: 0, maximum: 255, description: The ICMP type.}
                        code: {type: integer, minimum: 0, maximum: 255, description: The ICMP code.}
                      description: Excludes ICMP messages.
                    source:
                      type: object
                      properties: &source-fields-1
                        nets:
                          type: array
                          items: {type: string, anyOf: [{format: cidr}, {format: ipv4}, {format: ipv6}]}
                          description: Ranges of addresses.
                        notNets:
                          type: array
                          items: {type: string, anyOf: [{format: cidr}, {format: ipv4}, {format: ipv6}]}
                          description: Ranges of addresses that are excluded.
                        selector: {type: string, pattern: *selector, description: Selects by labels.}
                        notSelector: {type: string, pattern: *selector, description: Excludes endpoints by their labels.}
                        domains: {type: array, nullable: true, items: {type: string}, description: DNS names of servers. Only in egress rules that allow.}
                        namespaceSelector: {type: string, pattern: *selector, description: Selects namespaces by their labels.}
                        services:
                          type: object
                          required: [name]
                          properties:
                            name: {type: string, description: The name.}
                            namespace: {type: string, description: The namespace of the Service.}
                          description: Matches the endpoints of a Service.
                        ports:
                          type: array
                          items: {x-kubernetes-int-or-string: true, pattern: '^([0-9]{1,5}:[0-9]{1,5}|[A-Za-z0-9_.][A-Za-z0-9_.-]{0,127})$', minimum: 0, maximum: 65535}
                          description: The ports.
                        notPorts:
                          type: array
                          items: {x-kubernetes-int-or-string: true, pattern: '^([0-9]{1,5}:[0-9]{1,5}|[A-Za-z0-9_.][A-Za-z0-9_.-]{0,127})$', minimum: 0, maximum: 65535}
                          description: Ports that are excluded.
                        serviceAccounts:
                          type: object
                          properties:
                            names:
                              type: array
                              items: {type: string}
                              description: Names of service accounts.
                            selector: {type: string, pattern: *selector, description: Selects by labels.}
                          description: Matches pods by their service account.
                      description: Conditions on the client.
                    destination:
                      type: object
                      properties: *source-fields-1
                      description: Conditions on the server.
                    http:
                      type: object
                      properties:
                        methods:
                          type: array
                          items: {type: string}
                          description: The HTTP methods.
                        paths:
                          type: array
                          items:
                            type: object
                            properties:
                              exact: {type: string, description: Matches this path.}
                              prefix: {type: string, description: Matches paths with this prefix.}
                          description: The paths of requests.
                      description: Conditions on HTTP requests, which need a service mesh.
                    metadata:
                      type: object
                      properties:
                        annotations:
                          type: object
                          additionalProperties: {type: string}
                          description: Arbitrary key-value pairs.
                      description: Notes about the rule.
                x-kubernetes-validations:
                - message: domains is allowed only in egress rules
                  rule: "!self.exists(r, has(r.destination) && has(r.destination.domains) && size(r.destination.domains) > 0)"
                description: Rules for incoming connections.
              egress:
                type: array
                maxItems: 16384
                items: *ingress-2
                x-kubernetes-validations:
                - message: http is allowed only in ingress rules
                  rule: "!self.exists(r, has(r.http))"
                - message: domains needs the action Allow
                  rule: "!self.exists(r, r.action != 'Allow' && has(r.destination) && has(r.destination.domains) && size(r.destination.domains) > 0)"
                description: Rules for outgoing connections.
              doNotTrack: {type: boolean, description: Whether the policy applies to host endpoints before connection tracking.}
              preDNAT: {type: boolean, description: Whether the policy applies to host endpoints before destination NAT.}
              applyOnForward: {type: boolean, description: Whether the policy also applies to traffic that a host forwards.}
              stagedAction:
                type: string
                enum: [Set, Delete, Learn, Ignore]
                description: The change that a staged policy represents.
              performanceHints:
                type: array
                items: {type: string}
                description: Accepted for compatibility, and has no effect.
            x-kubernetes-validations:
            - message: only global policies can have namespaceSelector, doNotTrack, preDNAT or applyOnForward
              rule: "(!has(self.namespaceSelector) || self.namespaceSelector == '') && !(has(self.doNotTrack) && self.doNotTrack) && !(has(self.preDNAT) && self.preDNAT) && !(has(self.applyOnForward) && self.applyOnForward)"
            - message: only staged policies have stagedAction
              rule: "!has(self.stagedAction) || self.stagedAction == 'Set'"
            description: The settings of the object.
          status: {type: object, x-kubernetes-preserve-unknown-fields: true, description: 'Written by other programs, and ignored.'}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: globalnetworkpolicies.projectcalico.org}
spec:
  group: projectcalico.org
  scope: Cluster
  names:
    kind: GlobalNetworkPolicy
    plural: globalnetworkpolicies
    shortNames: [gnp, cgnp]
  versions:
  - name: v3
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - {name: Tier, type: string, jsonPath: .spec.tier}
    - {name: Order, type: number, jsonPath: .spec.order}
    - {name: Selector, type: string, jsonPath: .spec.selector}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            properties:
              tier: {type: string, description: The tier of the policy.}
              order: {type: number, description: The position in the order of evaluation. The lowest comes first.}
              selector: {type: string, pattern: &selector '^([ \t]*|[ \t!(]*((all|global)\([ \t]*\)|has\([ \t]*[A-Za-z0-9_./-]+[ \t]*\)|[A-Za-z0-9_./-]+([ \t]*[=!]=|[ \t]+(contains|(starts|ends)[ \t]*with))[ \t]*(''[^'']*''|"[^"]*")|[A-Za-z0-9_./-]+[ \t]+(not[ \t]*)?in[ \t]*\{([ \t]*(''[^'']*''|"[^"]*")[ \t]*,)*([ \t]*(''[^'']*''|"[^"]*"))?[ \t]*\})[ \t)]*((&&|\|\|)[ \t!(]*((all|global)\([ \t]*\)|has\([ \t]*[A-Za-z0-9_./-]+[ \t]*\)|[A-Za-z0-9_./-]+([ \t]*[=!]=|[ \t]+(contains|(starts|ends)[ \t]*with))[ \t]*(''[^'']*''|"[^"]*")|[A-Za-z0-9_./-]+[ \t]+(not[ \t]*)?in[ \t]*\{([ \t]*(''[^'']*''|"[^"]*")[ \t]*,)*([ \t]*(''[^'']*''|"[^"]*"))?[ \t]*\})[ \t)]*)*)$', description: Selects by labels.}
              serviceAccountSelector: {type: string, pattern: *selector, description: Selects pods by the labels of their service account.}
              namespaceSelector: {type: string, pattern: *selector, description: Selects namespaces by their labels.}
              types:
                type: array
                items:
                  type: string
                  enum: [Ingress, Egress]
                description: The directions that the policy applies to.
              ingress:
                type: array
                maxItems: 16384
                items: &ingress-2
                  type: object
                  required: [action]
                  # Without a protocol, a rule can have only named ports.
                  anyOf:
                  - required: [protocol]
                  - properties:
                      source: &named-ports
                        properties:
                          ports: {items: {pattern: '[^0-9:]', minimum: 65536}}
                          notPorts: {maxItems: 0}
                      destination: *named-ports
                  x-kubernetes-validations:
                  - message: icmp and notICMP need a protocol
                    rule: "has(self.protocol) || !has(self.icmp) && !has(self.notICMP)"
                  - message: http needs the action Allow
                    rule: "!has(self.http) || self.action == 'Allow'"
                  properties:
                    action:
                      type: string
                      enum: [Allow, Deny, Log, Pass]
                      description: What happens if the rule matches.
                    ipVersion:
                      type: integer
                      enum: [4, 6]
                      description: Matches only IP version 4 or 6.
                    protocol: {x-kubernetes-int-or-string: true, pattern: '^((?i)tcp|udp|sctp|icmp|icmpv6|udplite|[0-9]{1,3})$', minimum: 1, maximum: 255, description: The IP protocol.}
                    notProtocol: {x-kubernetes-int-or-string: true, pattern: '^((?i)tcp|udp|sctp|icmp|icmpv6|udplite|[0-9]{1,3})$', minimum: 1, maximum: 255, description: Excludes an IP protocol.}
                    icmp:
                      type: object
                      properties:
                        type: {type: integer, minimum: 0, maximum: 255, description: The ICMP type.}
                        code: {type: integer, minimum: 0, maximum: 255, description: The ICMP code.}
                      description: Matches ICMP messages.
                    notICMP:
                      type: object
                      properties:
                        type: {type: integer, minimum: 0, maximum: 255, description: The ICMP type.}
                        code: {type: integer, minimum: 0, maximum: 255, description: The ICMP code.}
                      description: Excludes ICMP messages.
                    source:
                      type: object
                      properties: &source-fields-1
                        nets:
                          type: array
                          items: {type: string, anyOf: [{format: cidr}, {format: ipv4}, {format: ipv6}]}
                          description: Ranges of addresses.
                        notNets:
                          type: array
                          items: {type: string, anyOf: [{format: cidr}, {format: ipv4}, {format: ipv6}]}
                          description: Ranges of addresses that are excluded.
                        selector: {type: string, pattern: *selector, description: Selects by labels.}
                        notSelector: {type: string, pattern: *selector, description: Excludes endpoints by their labels.}
                        domains: {type: array, nullable: true, items: {type: string}, description: DNS names of servers. Only in egress rules that allow.}
                        namespaceSelector: {type: string, pattern: *selector, description: Selects namespaces by their labels.}
                        services:
                          type: object
                          required: [name]
                          properties:
                            name: {type: string, description: The name.}
                            namespace: {type: string, description: The namespace of the Service.}
                          description: Matches the endpoints of a Service.
                        ports:
                          type: array
                          items: {x-kubernetes-int-or-string: true, pattern: '^([0-9]{1,5}:[0-9]{1,5}|[A-Za-z0-9_.][A-Za-z0-9_.-]{0,127})$', minimum: 0, maximum: 65535}
                          description: The ports.
                        notPorts:
                          type: array
                          items: {x-kubernetes-int-or-string: true, pattern: '^([0-9]{1,5}:[0-9]{1,5}|[A-Za-z0-9_.][A-Za-z0-9_.-]{0,127})$', minimum: 0, maximum: 65535}
                          description: Ports that are excluded.
                        serviceAccounts:
                          type: object
                          properties:
                            names:
                              type: array
                              items: {type: string}
                              description: Names of service accounts.
                            selector: {type: string, pattern: *selector, description: Selects by labels.}
                          description: Matches pods by their service account.
                      description: Conditions on the client.
                    destination:
                      type: object
                      properties: *source-fields-1
                      description: Conditions on the server.
                    http:
                      type: object
                      properties:
                        methods:
                          type: array
                          items: {type: string}
                          description: The HTTP methods.
                        paths:
                          type: array
                          items:
                            type: object
                            properties:
                              exact: {type: string, description: Matches this path.}
                              prefix: {type: string, description: Matches paths with this prefix.}
                          description: The paths of requests.
                      description: Conditions on HTTP requests, which need a service mesh.
                    metadata:
                      type: object
                      properties:
                        annotations:
                          type: object
                          additionalProperties: {type: string}
                          description: Arbitrary key-value pairs.
                      description: Notes about the rule.
                x-kubernetes-validations:
                - message: domains is allowed only in egress rules
                  rule: "!self.exists(r, has(r.destination) && has(r.destination.domains) && size(r.destination.domains) > 0)"
                description: Rules for incoming connections.
              egress:
                type: array
                maxItems: 16384
                items: *ingress-2
                x-kubernetes-validations:
                - message: http is allowed only in ingress rules
                  rule: "!self.exists(r, has(r.http))"
                - message: domains needs the action Allow
                  rule: "!self.exists(r, r.action != 'Allow' && has(r.destination) && has(r.destination.domains) && size(r.destination.domains) > 0)"
                description: Rules for outgoing connections.
              doNotTrack: {type: boolean, description: Whether the policy applies to host endpoints before connection tracking.}
              preDNAT: {type: boolean, description: Whether the policy applies to host endpoints before destination NAT.}
              applyOnForward: {type: boolean, description: Whether the policy also applies to traffic that a host forwards.}
              stagedAction:
                type: string
                enum: [Set, Delete, Learn, Ignore]
                description: The change that a staged policy represents.
              performanceHints:
                type: array
                items: {type: string}
                description: Accepted for compatibility, and has no effect.
            x-kubernetes-validations:
            - message: set either doNotTrack or preDNAT
              rule: "!(has(self.doNotTrack) && self.doNotTrack) || !(has(self.preDNAT) && self.preDNAT)"
            - message: doNotTrack and preDNAT need applyOnForward
              rule: "(has(self.applyOnForward) && self.applyOnForward) || !(has(self.doNotTrack) && self.doNotTrack) && !(has(self.preDNAT) && self.preDNAT)"
            - message: preDNAT applies only to ingress
              rule: "!(has(self.preDNAT) && self.preDNAT) || (has(self.types) && size(self.types) > 0 ? !('Egress' in self.types) : !has(self.egress) || size(self.egress) == 0)"
            - message: only staged policies have stagedAction
              rule: "!has(self.stagedAction) || self.stagedAction == 'Set'"
            description: The settings of the object.
          status: {type: object, x-kubernetes-preserve-unknown-fields: true, description: 'Written by other programs, and ignored.'}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: stagednetworkpolicies.projectcalico.org}
spec:
  group: projectcalico.org
  scope: Namespaced
  names:
    kind: StagedNetworkPolicy
    plural: stagednetworkpolicies
    shortNames: [snp]
  versions:
  - name: v3
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - {name: Tier, type: string, jsonPath: .spec.tier}
    - {name: Order, type: number, jsonPath: .spec.order}
    - {name: Selector, type: string, jsonPath: .spec.selector}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            properties:
              tier: {type: string, description: The tier of the policy.}
              order: {type: number, description: The position in the order of evaluation. The lowest comes first.}
              selector: {type: string, pattern: &selector '^([ \t]*|[ \t!(]*((all|global)\([ \t]*\)|has\([ \t]*[A-Za-z0-9_./-]+[ \t]*\)|[A-Za-z0-9_./-]+([ \t]*[=!]=|[ \t]+(contains|(starts|ends)[ \t]*with))[ \t]*(''[^'']*''|"[^"]*")|[A-Za-z0-9_./-]+[ \t]+(not[ \t]*)?in[ \t]*\{([ \t]*(''[^'']*''|"[^"]*")[ \t]*,)*([ \t]*(''[^'']*''|"[^"]*"))?[ \t]*\})[ \t)]*((&&|\|\|)[ \t!(]*((all|global)\([ \t]*\)|has\([ \t]*[A-Za-z0-9_./-]+[ \t]*\)|[A-Za-z0-9_./-]+([ \t]*[=!]=|[ \t]+(contains|(starts|ends)[ \t]*with))[ \t]*(''[^'']*''|"[^"]*")|[A-Za-z0-9_./-]+[ \t]+(not[ \t]*)?in[ \t]*\{([ \t]*(''[^'']*''|"[^"]*")[ \t]*,)*([ \t]*(''[^'']*''|"[^"]*"))?[ \t]*\})[ \t)]*)*)$', description: Selects by labels.}
              serviceAccountSelector: {type: string, pattern: *selector, description: Selects pods by the labels of their service account.}
              namespaceSelector: {type: string, pattern: *selector, description: Selects namespaces by their labels.}
              types:
                type: array
                items:
                  type: string
                  enum: [Ingress, Egress]
                description: The directions that the policy applies to.
              ingress:
                type: array
                maxItems: 16384
                items: &ingress-2
                  type: object
                  required: [action]
                  # Without a protocol, a rule can have only named ports.
                  anyOf:
                  - required: [protocol]
                  - properties:
                      source: &named-ports
                        properties:
                          ports: {items: {pattern: '[^0-9:]', minimum: 65536}}
                          notPorts: {maxItems: 0}
                      destination: *named-ports
                  x-kubernetes-validations:
                  - message: icmp and notICMP need a protocol
                    rule: "has(self.protocol) || !has(self.icmp) && !has(self.notICMP)"
                  - message: http needs the action Allow
                    rule: "!has(self.http) || self.action == 'Allow'"
                  properties:
                    action:
                      type: string
                      enum: [Allow, Deny, Log, Pass]
                      description: What happens if the rule matches.
                    ipVersion:
                      type: integer
                      enum: [4, 6]
                      description: Matches only IP version 4 or 6.
                    protocol: {x-kubernetes-int-or-string: true, pattern: '^((?i)tcp|udp|sctp|icmp|icmpv6|udplite|[0-9]{1,3})$', minimum: 1, maximum: 255, description: The IP protocol.}
                    notProtocol: {x-kubernetes-int-or-string: true, pattern: '^((?i)tcp|udp|sctp|icmp|icmpv6|udplite|[0-9]{1,3})$', minimum: 1, maximum: 255, description: Excludes an IP protocol.}
                    icmp:
                      type: object
                      properties:
                        type: {type: integer, minimum: 0, maximum: 255, description: The ICMP type.}
                        code: {type: integer, minimum: 0, maximum: 255, description: The ICMP code.}
                      description: Matches ICMP messages.
                    notICMP:
                      type: object
                      properties:
                        type: {type: integer, minimum: 0, maximum: 255, description: The ICMP type.}
                        code: {type: integer, minimum: 0, maximum: 255, description: The ICMP code.}
                      description: Excludes ICMP messages.
                    source:
                      type: object
                      properties: &source-fields-1
                        nets:
                          type: array
                          items: {type: string, anyOf: [{format: cidr}, {format: ipv4}, {format: ipv6}]}
                          description: Ranges of addresses.
                        notNets:
                          type: array
                          items: {type: string, anyOf: [{format: cidr}, {format: ipv4}, {format: ipv6}]}
                          description: Ranges of addresses that are excluded.
                        selector: {type: string, pattern: *selector, description: Selects by labels.}
                        notSelector: {type: string, pattern: *selector, description: Excludes endpoints by their labels.}
                        domains: {type: array, nullable: true, items: {type: string}, description: DNS names of servers. Only in egress rules that allow.}
                        namespaceSelector: {type: string, pattern: *selector, description: Selects namespaces by their labels.}
                        services:
                          type: object
                          required: [name]
                          properties:
                            name: {type: string, description: The name.}
                            namespace: {type: string, description: The namespace of the Service.}
                          description: Matches the endpoints of a Service.
                        ports:
                          type: array
                          items: {x-kubernetes-int-or-string: true, pattern: '^([0-9]{1,5}:[0-9]{1,5}|[A-Za-z0-9_.][A-Za-z0-9_.-]{0,127})$', minimum: 0, maximum: 65535}
                          description: The ports.
                        notPorts:
                          type: array
                          items: {x-kubernetes-int-or-string: true, pattern: '^([0-9]{1,5}:[0-9]{1,5}|[A-Za-z0-9_.][A-Za-z0-9_.-]{0,127})$', minimum: 0, maximum: 65535}
                          description: Ports that are excluded.
                        serviceAccounts:
                          type: object
                          properties:
                            names:
                              type: array
                              items: {type: string}
                              description: Names of service accounts.
                            selector: {type: string, pattern: *selector, description: Selects by labels.}
                          description: Matches pods by their service account.
                      description: Conditions on the client.
                    destination:
                      type: object
                      properties: *source-fields-1
                      description: Conditions on the server.
                    http:
                      type: object
                      properties:
                        methods:
                          type: array
                          items: {type: string}
                          description: The HTTP methods.
                        paths:
                          type: array
                          items:
                            type: object
                            properties:
                              exact: {type: string, description: Matches this path.}
                              prefix: {type: string, description: Matches paths with this prefix.}
                          description: The paths of requests.
                      description: Conditions on HTTP requests, which need a service mesh.
                    metadata:
                      type: object
                      properties:
                        annotations:
                          type: object
                          additionalProperties: {type: string}
                          description: Arbitrary key-value pairs.
                      description: Notes about the rule.
                x-kubernetes-validations:
                - message: domains is allowed only in egress rules
                  rule: "!self.exists(r, has(r.destination) && has(r.destination.domains) && size(r.destination.domains) > 0)"
                description: Rules for incoming connections.
              egress:
                type: array
                maxItems: 16384
                items: *ingress-2
                x-kubernetes-validations:
                - message: http is allowed only in ingress rules
                  rule: "!self.exists(r, has(r.http))"
                - message: domains needs the action Allow
                  rule: "!self.exists(r, r.action != 'Allow' && has(r.destination) && has(r.destination.domains) && size(r.destination.domains) > 0)"
                description: Rules for outgoing connections.
              doNotTrack: {type: boolean, description: Whether the policy applies to host endpoints before connection tracking.}
              preDNAT: {type: boolean, description: Whether the policy applies to host endpoints before destination NAT.}
              applyOnForward: {type: boolean, description: Whether the policy also applies to traffic that a host forwards.}
              stagedAction:
                type: string
                enum: [Set, Delete, Learn, Ignore]
                description: The change that a staged policy represents.
              performanceHints:
                type: array
                items: {type: string}
                description: Accepted for compatibility, and has no effect.
            x-kubernetes-validations:
            - message: only global policies can have namespaceSelector, doNotTrack, preDNAT or applyOnForward
              rule: "(!has(self.namespaceSelector) || self.namespaceSelector == '') && !(has(self.doNotTrack) && self.doNotTrack) && !(has(self.preDNAT) && self.preDNAT) && !(has(self.applyOnForward) && self.applyOnForward)"
            description: The settings of the object.
          status: {type: object, x-kubernetes-preserve-unknown-fields: true, description: 'Written by other programs, and ignored.'}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: stagedglobalnetworkpolicies.projectcalico.org}
spec:
  group: projectcalico.org
  scope: Cluster
  names:
    kind: StagedGlobalNetworkPolicy
    plural: stagedglobalnetworkpolicies
    shortNames: [sgnp]
  versions:
  - name: v3
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - {name: Tier, type: string, jsonPath: .spec.tier}
    - {name: Order, type: number, jsonPath: .spec.order}
    - {name: Selector, type: string, jsonPath: .spec.selector}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            properties:
              tier: {type: string, description: The tier of the policy.}
              order: {type: number, description: The position in the order of evaluation. The lowest comes first.}
              selector: {type: string, pattern: &selector '^([ \t]*|[ \t!(]*((all|global)\([ \t]*\)|has\([ \t]*[A-Za-z0-9_./-]+[ \t]*\)|[A-Za-z0-9_./-]+([ \t]*[=!]=|[ \t]+(contains|(starts|ends)[ \t]*with))[ \t]*(''[^'']*''|"[^"]*")|[A-Za-z0-9_./-]+[ \t]+(not[ \t]*)?in[ \t]*\{([ \t]*(''[^'']*''|"[^"]*")[ \t]*,)*([ \t]*(''[^'']*''|"[^"]*"))?[ \t]*\})[ \t)]*((&&|\|\|)[ \t!(]*((all|global)\([ \t]*\)|has\([ \t]*[A-Za-z0-9_./-]+[ \t]*\)|[A-Za-z0-9_./-]+([ \t]*[=!]=|[ \t]+(contains|(starts|ends)[ \t]*with))[ \t]*(''[^'']*''|"[^"]*")|[A-Za-z0-9_./-]+[ \t]+(not[ \t]*)?in[ \t]*\{([ \t]*(''[^'']*''|"[^"]*")[ \t]*,)*([ \t]*(''[^'']*''|"[^"]*"))?[ \t]*\})[ \t)]*)*)$', description: Selects by labels.}
              serviceAccountSelector: {type: string, pattern: *selector, description: Selects pods by the labels of their service account.}
              namespaceSelector: {type: string, pattern: *selector, description: Selects namespaces by their labels.}
              types:
                type: array
                items:
                  type: string
                  enum: [Ingress, Egress]
                description: The directions that the policy applies to.
              ingress:
                type: array
                maxItems: 16384
                items: &ingress-2
                  type: object
                  required: [action]
                  # Without a protocol, a rule can have only named ports.
                  anyOf:
                  - required: [protocol]
                  - properties:
                      source: &named-ports
                        properties:
                          ports: {items: {pattern: '[^0-9:]', minimum: 65536}}
                          notPorts: {maxItems: 0}
                      destination: *named-ports
                  x-kubernetes-validations:
                  - message: icmp and notICMP need a protocol
                    rule: "has(self.protocol) || !has(self.icmp) && !has(self.notICMP)"
                  - message: http needs the action Allow
                    rule: "!has(self.http) || self.action == 'Allow'"
                  properties:
                    action:
                      type: string
                      enum: [Allow, Deny, Log, Pass]
                      description: What happens if the rule matches.
                    ipVersion:
                      type: integer
                      enum: [4, 6]
                      description: Matches only IP version 4 or 6.
                    protocol: {x-kubernetes-int-or-string: true, pattern: '^((?i)tcp|udp|sctp|icmp|icmpv6|udplite|[0-9]{1,3})$', minimum: 1, maximum: 255, description: The IP protocol.}
                    notProtocol: {x-kubernetes-int-or-string: true, pattern: '^((?i)tcp|udp|sctp|icmp|icmpv6|udplite|[0-9]{1,3})$', minimum: 1, maximum: 255, description: Excludes an IP protocol.}
                    icmp:
                      type: object
                      properties:
                        type: {type: integer, minimum: 0, maximum: 255, description: The ICMP type.}
                        code: {type: integer, minimum: 0, maximum: 255, description: The ICMP code.}
                      description: Matches ICMP messages.
                    notICMP:
                      type: object
                      properties:
                        type: {type: integer, minimum: 0, maximum: 255, description: The ICMP type.}
                        code: {type: integer, minimum: 0, maximum: 255, description: The ICMP code.}
                      description: Excludes ICMP messages.
                    source:
                      type: object
                      properties: &source-fields-1
                        nets:
                          type: array
                          items: {type: string, anyOf: [{format: cidr}, {format: ipv4}, {format: ipv6}]}
                          description: Ranges of addresses.
                        notNets:
                          type: array
                          items: {type: string, anyOf: [{format: cidr}, {format: ipv4}, {format: ipv6}]}
                          description: Ranges of addresses that are excluded.
                        selector: {type: string, pattern: *selector, description: Selects by labels.}
                        notSelector: {type: string, pattern: *selector, description: Excludes endpoints by their labels.}
                        domains: {type: array, nullable: true, items: {type: string}, description: DNS names of servers. Only in egress rules that allow.}
                        namespaceSelector: {type: string, pattern: *selector, description: Selects namespaces by their labels.}
                        services:
                          type: object
                          required: [name]
                          properties:
                            name: {type: string, description: The name.}
                            namespace: {type: string, description: The namespace of the Service.}
                          description: Matches the endpoints of a Service.
                        ports:
                          type: array
                          items: {x-kubernetes-int-or-string: true, pattern: '^([0-9]{1,5}:[0-9]{1,5}|[A-Za-z0-9_.][A-Za-z0-9_.-]{0,127})$', minimum: 0, maximum: 65535}
                          description: The ports.
                        notPorts:
                          type: array
                          items: {x-kubernetes-int-or-string: true, pattern: '^([0-9]{1,5}:[0-9]{1,5}|[A-Za-z0-9_.][A-Za-z0-9_.-]{0,127})$', minimum: 0, maximum: 65535}
                          description: Ports that are excluded.
                        serviceAccounts:
                          type: object
                          properties:
                            names:
                              type: array
                              items: {type: string}
                              description: Names of service accounts.
                            selector: {type: string, pattern: *selector, description: Selects by labels.}
                          description: Matches pods by their service account.
                      description: Conditions on the client.
                    destination:
                      type: object
                      properties: *source-fields-1
                      description: Conditions on the server.
                    http:
                      type: object
                      properties:
                        methods:
                          type: array
                          items: {type: string}
                          description: The HTTP methods.
                        paths:
                          type: array
                          items:
                            type: object
                            properties:
                              exact: {type: string, description: Matches this path.}
                              prefix: {type: string, description: Matches paths with this prefix.}
                          description: The paths of requests.
                      description: Conditions on HTTP requests, which need a service mesh.
                    metadata:
                      type: object
                      properties:
                        annotations:
                          type: object
                          additionalProperties: {type: string}
                          description: Arbitrary key-value pairs.
                      description: Notes about the rule.
                x-kubernetes-validations:
                - message: domains is allowed only in egress rules
                  rule: "!self.exists(r, has(r.destination) && has(r.destination.domains) && size(r.destination.domains) > 0)"
                description: Rules for incoming connections.
              egress:
                type: array
                maxItems: 16384
                items: *ingress-2
                x-kubernetes-validations:
                - message: http is allowed only in ingress rules
                  rule: "!self.exists(r, has(r.http))"
                - message: domains needs the action Allow
                  rule: "!self.exists(r, r.action != 'Allow' && has(r.destination) && has(r.destination.domains) && size(r.destination.domains) > 0)"
                description: Rules for outgoing connections.
              doNotTrack: {type: boolean, description: Whether the policy applies to host endpoints before connection tracking.}
              preDNAT: {type: boolean, description: Whether the policy applies to host endpoints before destination NAT.}
              applyOnForward: {type: boolean, description: Whether the policy also applies to traffic that a host forwards.}
              stagedAction:
                type: string
                enum: [Set, Delete, Learn, Ignore]
                description: The change that a staged policy represents.
              performanceHints:
                type: array
                items: {type: string}
                description: Accepted for compatibility, and has no effect.
            x-kubernetes-validations:
            - message: set either doNotTrack or preDNAT
              rule: "!(has(self.doNotTrack) && self.doNotTrack) || !(has(self.preDNAT) && self.preDNAT)"
            - message: doNotTrack and preDNAT need applyOnForward
              rule: "(has(self.applyOnForward) && self.applyOnForward) || !(has(self.doNotTrack) && self.doNotTrack) && !(has(self.preDNAT) && self.preDNAT)"
            - message: preDNAT applies only to ingress
              rule: "!(has(self.preDNAT) && self.preDNAT) || (has(self.types) && size(self.types) > 0 ? !('Egress' in self.types) : !has(self.egress) || size(self.egress) == 0)"
            description: The settings of the object.
          status: {type: object, x-kubernetes-preserve-unknown-fields: true, description: 'Written by other programs, and ignored.'}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: stagedkubernetesnetworkpolicies.projectcalico.org}
spec:
  group: projectcalico.org
  scope: Namespaced
  names:
    kind: StagedKubernetesNetworkPolicy
    plural: stagedkubernetesnetworkpolicies
    shortNames: [sknp]
  versions:
  - name: v3
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            properties:
              stagedAction:
                type: string
                enum: [Set, Delete, Learn, Ignore]
                description: The change that a staged policy represents.
              podSelector: &podSelector-2
                type: object
                properties: &podSelector-fields-1
                  matchLabels:
                    type: object
                    additionalProperties: {type: string}
                    description: Labels that must have these values.
                  matchExpressions:
                    type: array
                    items:
                      type: object
                      required: [key, operator]
                      properties:
                        key: {type: string, description: The label.}
                        operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist], description: The comparison.}
                        values:
                          type: array
                          items: {type: string}
                          description: The values that match.
                    description: Further conditions on labels.
                description: Selects pods by their labels.
              policyTypes:
                type: array
                items:
                  type: string
                  enum: [Ingress, Egress]
                description: The directions that the policy applies to.
              ingress:
                type: array
                items:
                  type: object
                  properties:
                    from:
                      type: array
                      items: &from-3
                        type: object
                        properties:
                          ipBlock:
                            type: object
                            required: [cidr]
                            properties:
                              cidr: {type: string, description: A range of addresses.}
                              except:
                                type: array
                                items: {type: string}
                                description: Ranges within cidr that are excluded.
                            description: Matches a range of addresses.
                          namespaceSelector:
                            type: object
                            properties: *podSelector-fields-1
                            description: Selects namespaces by their labels.
                          podSelector: *podSelector-2
                      description: The clients that the rule matches.
                    ports: &ports-4
                      type: array
                      items:
                        type: object
                        properties:
                          protocol: {type: string, description: The IP protocol.}
                          port: {x-kubernetes-int-or-string: true, description: The port.}
                          endPort: {type: integer, description: The last port of a range.}
                      description: The ports.
                description: Rules for incoming connections.
              egress:
                type: array
                items:
                  type: object
                  properties:
                    to:
                      type: array
                      items: *from-3
                      description: The servers that the rule matches.
                    ports: *ports-4
                description: Rules for outgoing connections.
            description: The settings of the object.
          status: {type: object, x-kubernetes-preserve-unknown-fields: true, description: 'Written by other programs, and ignored.'}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: tiers.projectcalico.org}
spec:
  group: projectcalico.org
  scope: Cluster
  names: {kind: Tier, plural: tiers}
  versions:
  - name: v3
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - {name: Order, type: number, jsonPath: .spec.order}
    - {name: Ends, type: string, jsonPath: .spec.defaultAction}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            properties:
              order: {type: number, description: The position in the order of evaluation. The lowest comes first.}
              defaultAction:
                type: string
                enum: [Deny, Pass]
                description: What happens if policies of the tier select an endpoint and no rule matches.
            description: The settings of the object.
          status: {type: object, x-kubernetes-preserve-unknown-fields: true, description: 'Written by other programs, and ignored.'}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: networksets.projectcalico.org}
spec:
  group: projectcalico.org
  scope: Namespaced
  names:
    kind: NetworkSet
    plural: networksets
    shortNames: [netsets]
  versions:
  - name: v3
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            properties:
              nets:
                type: array
                items: {type: string, anyOf: [{format: cidr}, {format: ipv4}, {format: ipv6}]}
                description: Ranges of addresses.
              allowedEgressDomains: {type: array, items: {type: string}, description: DNS names for egress rules that allow.}
            description: The settings of the object.
          status: {type: object, x-kubernetes-preserve-unknown-fields: true, description: 'Written by other programs, and ignored.'}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: globalnetworksets.projectcalico.org}
spec:
  group: projectcalico.org
  scope: Cluster
  names:
    kind: GlobalNetworkSet
    plural: globalnetworksets
    shortNames: [gns]
  versions:
  - name: v3
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            properties:
              nets:
                type: array
                items: {type: string, anyOf: [{format: cidr}, {format: ipv4}, {format: ipv6}]}
                description: Ranges of addresses.
              allowedEgressDomains: {type: array, items: {type: string}, description: DNS names for egress rules that allow.}
            description: The settings of the object.
          status: {type: object, x-kubernetes-preserve-unknown-fields: true, description: 'Written by other programs, and ignored.'}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: hostendpoints.projectcalico.org}
spec:
  group: projectcalico.org
  scope: Cluster
  names:
    kind: HostEndpoint
    plural: hostendpoints
    shortNames: [hep, heps]
  versions:
  - name: v3
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - {name: Node, type: string, jsonPath: .spec.node}
    - {name: Interface, type: string, jsonPath: .spec.interfaceName}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            required: [node]
            properties:
              node: {type: string, description: The name of the node that the object applies to.}
              interfaceName: {type: string, description: 'The name of the interface, or * for all.'}
              expectedIPs:
                type: array
                items: {type: string, anyOf: [{format: ipv4}, {format: ipv6}]}
                description: The addresses of the interface.
              profiles:
                type: array
                items: {type: string}
                description: Names of Profiles.
              ports:
                type: array
                items:
                  type: object
                  required: [name, protocol, port]
                  properties:
                    name: {type: string, description: The name.}
                    protocol: {x-kubernetes-int-or-string: true, description: The IP protocol.}
                    port: {type: integer, description: The port.}
                description: The ports.
            description: The settings of the object.
          status: {type: object, x-kubernetes-preserve-unknown-fields: true, description: 'Written by other programs, and ignored.'}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: profiles.projectcalico.org}
spec:
  group: projectcalico.org
  scope: Cluster
  names: {kind: Profile, plural: profiles}
  versions:
  - name: v3
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            properties:
              labelsToApply:
                type: object
                additionalProperties: {type: string}
                description: Labels that endpoints with this profile get.
              ingress:
                type: array
                maxItems: 16384
                items: &ingress-2
                  type: object
                  required: [action]
                  # Without a protocol, a rule can have only named ports.
                  anyOf:
                  - required: [protocol]
                  - properties:
                      source: &named-ports
                        properties:
                          ports: {items: {pattern: '[^0-9:]', minimum: 65536}}
                          notPorts: {maxItems: 0}
                      destination: *named-ports
                  x-kubernetes-validations:
                  - message: icmp and notICMP need a protocol
                    rule: "has(self.protocol) || !has(self.icmp) && !has(self.notICMP)"
                  - message: http needs the action Allow
                    rule: "!has(self.http) || self.action == 'Allow'"
                  properties:
                    action:
                      type: string
                      enum: [Allow, Deny, Log, Pass]
                      description: What happens if the rule matches.
                    ipVersion:
                      type: integer
                      enum: [4, 6]
                      description: Matches only IP version 4 or 6.
                    protocol: {x-kubernetes-int-or-string: true, pattern: '^((?i)tcp|udp|sctp|icmp|icmpv6|udplite|[0-9]{1,3})$', minimum: 1, maximum: 255, description: The IP protocol.}
                    notProtocol: {x-kubernetes-int-or-string: true, pattern: '^((?i)tcp|udp|sctp|icmp|icmpv6|udplite|[0-9]{1,3})$', minimum: 1, maximum: 255, description: Excludes an IP protocol.}
                    icmp:
                      type: object
                      properties:
                        type: {type: integer, minimum: 0, maximum: 255, description: The ICMP type.}
                        code: {type: integer, minimum: 0, maximum: 255, description: The ICMP code.}
                      description: Matches ICMP messages.
                    notICMP:
                      type: object
                      properties:
                        type: {type: integer, minimum: 0, maximum: 255, description: The ICMP type.}
                        code: {type: integer, minimum: 0, maximum: 255, description: The ICMP code.}
                      description: Excludes ICMP messages.
                    source:
                      type: object
                      properties: &source-fields-1
                        nets:
                          type: array
                          items: {type: string, anyOf: [{format: cidr}, {format: ipv4}, {format: ipv6}]}
                          description: Ranges of addresses.
                        notNets:
                          type: array
                          items: {type: string, anyOf: [{format: cidr}, {format: ipv4}, {format: ipv6}]}
                          description: Ranges of addresses that are excluded.
                        selector: {type: string, pattern: &selector '^([ \t]*|[ \t!(]*((all|global)\([ \t]*\)|has\([ \t]*[A-Za-z0-9_./-]+[ \t]*\)|[A-Za-z0-9_./-]+([ \t]*[=!]=|[ \t]+(contains|(starts|ends)[ \t]*with))[ \t]*(''[^'']*''|"[^"]*")|[A-Za-z0-9_./-]+[ \t]+(not[ \t]*)?in[ \t]*\{([ \t]*(''[^'']*''|"[^"]*")[ \t]*,)*([ \t]*(''[^'']*''|"[^"]*"))?[ \t]*\})[ \t)]*((&&|\|\|)[ \t!(]*((all|global)\([ \t]*\)|has\([ \t]*[A-Za-z0-9_./-]+[ \t]*\)|[A-Za-z0-9_./-]+([ \t]*[=!]=|[ \t]+(contains|(starts|ends)[ \t]*with))[ \t]*(''[^'']*''|"[^"]*")|[A-Za-z0-9_./-]+[ \t]+(not[ \t]*)?in[ \t]*\{([ \t]*(''[^'']*''|"[^"]*")[ \t]*,)*([ \t]*(''[^'']*''|"[^"]*"))?[ \t]*\})[ \t)]*)*)$', description: Selects by labels.}
                        notSelector: {type: string, pattern: *selector, description: Excludes endpoints by their labels.}
                        domains: {type: array, nullable: true, items: {type: string}, description: DNS names of servers. Only in egress rules that allow.}
                        namespaceSelector: {type: string, pattern: *selector, description: Selects namespaces by their labels.}
                        services:
                          type: object
                          required: [name]
                          properties:
                            name: {type: string, description: The name.}
                            namespace: {type: string, description: The namespace of the Service.}
                          description: Matches the endpoints of a Service.
                        ports:
                          type: array
                          items: {x-kubernetes-int-or-string: true, pattern: '^([0-9]{1,5}:[0-9]{1,5}|[A-Za-z0-9_.][A-Za-z0-9_.-]{0,127})$', minimum: 0, maximum: 65535}
                          description: The ports.
                        notPorts:
                          type: array
                          items: {x-kubernetes-int-or-string: true, pattern: '^([0-9]{1,5}:[0-9]{1,5}|[A-Za-z0-9_.][A-Za-z0-9_.-]{0,127})$', minimum: 0, maximum: 65535}
                          description: Ports that are excluded.
                        serviceAccounts:
                          type: object
                          properties:
                            names:
                              type: array
                              items: {type: string}
                              description: Names of service accounts.
                            selector: {type: string, pattern: *selector, description: Selects by labels.}
                          description: Matches pods by their service account.
                      description: Conditions on the client.
                    destination:
                      type: object
                      properties: *source-fields-1
                      description: Conditions on the server.
                    http:
                      type: object
                      properties:
                        methods:
                          type: array
                          items: {type: string}
                          description: The HTTP methods.
                        paths:
                          type: array
                          items:
                            type: object
                            properties:
                              exact: {type: string, description: Matches this path.}
                              prefix: {type: string, description: Matches paths with this prefix.}
                          description: The paths of requests.
                      description: Conditions on HTTP requests, which need a service mesh.
                    metadata:
                      type: object
                      properties:
                        annotations:
                          type: object
                          additionalProperties: {type: string}
                          description: Arbitrary key-value pairs.
                      description: Notes about the rule.
                x-kubernetes-validations:
                - message: domains is allowed only in egress rules
                  rule: "!self.exists(r, has(r.destination) && has(r.destination.domains) && size(r.destination.domains) > 0)"
                description: Rules for incoming connections.
              egress:
                type: array
                maxItems: 16384
                items: *ingress-2
                x-kubernetes-validations:
                - message: http is allowed only in ingress rules
                  rule: "!self.exists(r, has(r.http))"
                - message: domains needs the action Allow
                  rule: "!self.exists(r, r.action != 'Allow' && has(r.destination) && has(r.destination.domains) && size(r.destination.domains) > 0)"
                description: Rules for outgoing connections.
            description: The settings of the object.
          status: {type: object, x-kubernetes-preserve-unknown-fields: true, description: 'Written by other programs, and ignored.'}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: felixconfigurations.projectcalico.org}
spec:
  group: projectcalico.org
  scope: Cluster
  names:
    kind: FelixConfiguration
    plural: felixconfigurations
    shortNames: [felixconfig, felixconfigs]
  versions:
  - name: v3
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec: {type: object, x-kubernetes-preserve-unknown-fields: true, description: The settings of the object.}
          status: {type: object, x-kubernetes-preserve-unknown-fields: true, description: 'Written by other programs, and ignored.'}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: kubecontrollersconfigurations.projectcalico.org}
spec:
  group: projectcalico.org
  scope: Cluster
  names:
    kind: KubeControllersConfiguration
    plural: kubecontrollersconfigurations
    shortNames: [kcconfig]
  versions:
  - name: v3
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec: {type: object, x-kubernetes-preserve-unknown-fields: true, description: The settings of the object.}
          status: {type: object, x-kubernetes-preserve-unknown-fields: true, description: 'Written by other programs, and ignored.'}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: clusternetworkpolicies.policy.networking.k8s.io
  # API servers require this in Kubernetes API groups.
  annotations: {api-approved.kubernetes.io: 'unapproved, written after sigs.k8s.io/network-policy-api'}
spec:
  group: policy.networking.k8s.io
  scope: Cluster
  names:
    kind: ClusterNetworkPolicy
    plural: clusternetworkpolicies
    shortNames: [cnp]
  versions:
  - name: v1alpha2
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - {name: Tier, type: string, jsonPath: .spec.tier}
    - {name: Priority, type: integer, jsonPath: .spec.priority}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            required: [tier, priority, subject]
            properties:
              tier:
                type: string
                enum: [Admin, Baseline]
                description: The tier of the policy.
              priority: {type: integer, minimum: 0, maximum: 1000, description: The position in the tier. The lowest comes first.}
              subject:
                type: object
                properties:
                  namespaces: &namespaces-2
                    type: object
                    properties: &namespaces-fields-1
                      matchLabels:
                        type: object
                        additionalProperties: {type: string}
                        description: Labels that must have these values.
                      matchExpressions:
                        type: array
                        items:
                          type: object
                          required: [key, operator]
                          properties:
                            key: {type: string, description: The label.}
                            operator: {type: string, enum: [In, NotIn, Exists, DoesNotExist], description: The comparison.}
                            values:
                              type: array
                              items: {type: string}
                              description: The values that match.
                        description: Further conditions on labels.
                    description: Selects all pods of namespaces.
                  pods: &pods-3
                    type: object
                    properties:
                      namespaceSelector:
                        type: object
                        properties: *namespaces-fields-1
                        description: Selects namespaces by their labels.
                      podSelector:
                        type: object
                        properties: *namespaces-fields-1
                        description: Selects pods by their labels.
                    description: Selects pods in namespaces.
                description: The pods that the policy applies to.
              ingress:
                type: array
                maxItems: 25
                items:
                  type: object
                  required: [action, from]
                  properties:
                    name: {type: string, description: The name.}
                    action:
                      type: string
                      enum: [Accept, Deny, Pass]
                      description: What happens if the rule matches.
                    from:
                      type: array
                      maxItems: 25
                      items:
                        type: object
                        properties:
                          namespaces: *namespaces-2
                          pods: *pods-3
                      description: The clients that the rule matches.
                    protocols: &protocols-5
                      type: array
                      maxItems: 25
                      items:
                        type: object
                        properties:
                          tcp:
                            type: object
                            properties: &tcp-fields-4
                              destinationPort:
                                type: object
                                properties:
                                  number: {type: integer, minimum: 1, maximum: 65535, description: One port.}
                                  range:
                                    type: object
                                    required: [start, end]
                                    properties:
                                      start: {type: integer, description: The first port.}
                                      end: {type: integer, description: The last port.}
                                    description: A range of ports.
                                description: The server's port.
                            description: Matches TCP.
                          udp:
                            type: object
                            properties: *tcp-fields-4
                            description: Matches UDP.
                          sctp:
                            type: object
                            properties: *tcp-fields-4
                            description: Matches SCTP.
                          destinationNamedPort: {type: string, description: The name of the server's port.}
                      description: The protocols and ports that the rule matches.
                description: Rules for incoming connections.
              egress:
                type: array
                maxItems: 25
                items:
                  type: object
                  required: [action, to]
                  properties:
                    name: {type: string, description: The name.}
                    action:
                      type: string
                      enum: [Accept, Deny, Pass]
                      description: What happens if the rule matches.
                    to:
                      type: array
                      maxItems: 25
                      items:
                        type: object
                        properties:
                          namespaces: *namespaces-2
                          pods: *pods-3
                          networks:
                            type: array
                            items: {type: string, anyOf: [{format: cidr}, {format: ipv4}, {format: ipv6}]}
                            description: Ranges of addresses.
                          nodes: {type: object, x-kubernetes-preserve-unknown-fields: true, description: Selects nodes by their labels.}
                          domainNames:
                            type: array
                            items: {type: string}
                            description: DNS names of servers. Only in rules that accept.
                      description: The servers that the rule matches.
                    protocols: *protocols-5
                description: Rules for outgoing connections.
            description: The settings of the object.
          status: {type: object, x-kubernetes-preserve-unknown-fields: true, description: 'Written by other programs, and ignored.'}
