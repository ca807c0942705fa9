apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: clusternetworks.tartan.dev
spec:
  group: tartan.dev
  scope: Cluster
  names: {kind: ClusterNetwork, plural: clusternetworks}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns:
    - {name: Preset, type: string, jsonPath: .spec.preset}
    - {name: Pool, type: string, jsonPath: '.spec.pools[0].cidr'}
    - {name: Accepted, type: string, jsonPath: '.status.conditions[?(@.type=="Accepted")].status'}
    - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
    schema:
      openAPIV3Schema:
        type: object
        description: A pod network of the cluster. Everything in its spec is optional.
        # The rules avoid the CEL library for addresses, which Kubernetes has only since 1.31. They check IPv4 ranges exactly, and
        # IPv6 ranges for common mistakes. Agents check the rest, and report it in the condition Accepted.
        # Kubernetes 1.25 refuses rules whose cost depends on the length of a computed string, as with `startsWith`.
        x-kubernetes-validations:
        - message: the name must have at most 63 characters, and no dot
          rule: >-
            size(self.metadata.name) <= 63 && !self.metadata.name.contains('.')
        properties:
          spec:
            type: object
            description: The settings of the network. The preset gives the defaults.
            x-kubernetes-validations:
            - message: bgp needs the preset calico or the fabric bgp
              rule: >-
                !has(self.bgp) || (has(self.fabric) ? self.fabric == 'bgp' : has(self.preset) && self.preset == 'calico')
            - message: serviceMesh needs a network that enforces policies; set policy to true
              rule: >-
                !has(self.serviceMesh) || !self.serviceMesh || (has(self.policy) ? self.policy : has(self.preset) && self.preset !=
                'flannel')
            - message: the driver openvswitch needs the preset weave with the attachment bridge
              rule: >-
                !has(self.vxlan) || !has(self.vxlan.driver) || self.vxlan.driver == 'kernel' || (has(self.preset) && self.preset ==
                'weave' && (!has(self.attachment) || self.attachment == 'bridge') && (!has(self.fabric) || self.fabric ==
                'overlay'))
            - message: the path direct carries no Ethernet frames; remove it, or set attachment to routed
              rule: >-
                !has(self.paths) || !self.paths.exists(path, path == 'direct') || !(has(self.preset) && self.preset == 'weave' &&
                (!has(self.attachment) || self.attachment == 'bridge') && (!has(self.fabric) || self.fabric == 'overlay'))
            - message: a network with an IPv6 pool needs an mtu of at least 1280
              rule: >-
                !has(self.mtu) || type(self.mtu) != int || self.mtu >= 1280 || !has(self.pools) || !self.pools.exists(pool,
                pool.cidr.contains(':'))
            properties:
              preset:
                description: Sets the defaults of the other keys. The default is flannel.
                type: string
                enum: [flannel, canal, calico, weave]
              pools:
                description: >-
                  The ranges that pods get addresses from. The manifest sets them to the ranges of the cluster. Otherwise the
                  default is 10.244.0.0/16, or 10.32.0.0/12 with the preset weave.
                type: array
                minItems: 1
                maxItems: 64
                x-kubernetes-validations:
                - message: IPv4 pools must not overlap
                  rule: >-
                    self.all(a, a.cidr.contains(':') || [a.cidr.findAll('[0-9]+')].all(p, [(int(p[0]) * 16777216 + int(p[1]) * 65536
                    + int(p[2]) * 256 + int(p[3]))].all(first, [first + [4294967296, 2147483648, 1073741824, 536870912, 268435456,
                    134217728, 67108864, 33554432, 16777216, 8388608, 4194304, 2097152, 1048576, 524288, 262144, 131072, 65536,
                    32768, 16384, 8192, 4096, 2048, 1024, 512, 256, 128, 64, 32, 16, 8, 4, 2, 1][int(p[4])]].all(end,
                    self.exists_one(b, !b.cidr.contains(':') && [b.cidr.findAll('[0-9]+')].all(q, [(int(q[0]) * 16777216 + int(q[1])
                    * 65536 + int(q[2]) * 256 + int(q[3]))].all(other, first <= other && other < end)))))))
                - message: IPv6 pools must not start at the same address
                  rule: >-
                    self.all(a, !a.cidr.contains(':') || self.exists_one(b, b.cidr.indexOf(a.cidr.find('^[^/]*/')) == 0))
                - message: IPv6 pools must not overlap
                  rule: >-
                    self.all(a, !a.cidr.contains('::/') || int(a.cidr.split('/')[1]) > 16 * (size(a.cidr.split(':')) - 2) ||
                    self.exists_one(b, b.cidr.indexOf(a.cidr.find('^([^:]+:)+')) == 0))
                items:
                  type: object
                  required: [cidr]
                  x-kubernetes-validations:
                  - message: blockSize must be between the prefix length of the pool and 30, or 126 for IPv6
                    rule: >-
                      !has(self.blockSize) || (self.blockSize >= int(self.cidr.split('/')[1]) && (self.cidr.contains(':') ||
                      self.blockSize <= 30))
                  - message: a pool needs at least 16 addresses
                    rule: >-
                      int(self.cidr.split('/')[1]) <= (self.cidr.contains(':') ? 124 : 28)
                  - message: a pool must not contain loopback, link-local, multicast or unspecified addresses
                    rule: >-
                      self.cidr.contains(':') ? !self.cidr.matches('(?i)^(0{0,2}[0-9a-f]{0,2}|fe[89ab][0-9a-f]|ff[0-9a-f]{2}):') :
                      [self.cidr.findAll('[0-9]+')].all(p, [(int(p[0]) * 16777216 + int(p[1]) * 65536 + int(p[2]) * 256 +
                      int(p[3]))].all(first, [first + [4294967296, 2147483648, 1073741824, 536870912, 268435456, 134217728,
                      67108864, 33554432, 16777216, 8388608, 4194304, 2097152, 1048576, 524288, 262144, 131072, 65536, 32768, 16384,
                      8192, 4096, 2048, 1024, 512, 256, 128, 64, 32, 16, 8, 4, 2, 1][int(p[4])]].all(end, [[0, 16777216],
                      [2130706432, 2147483648], [2851995648, 2852061184], [3758096384, 4026531840]].all(special, end <= special[0]
                      || first >= special[1]))))
                  - message: firstBlock must be a block of the pool
                    rule: >-
                      !has(self.firstBlock) || (self.cidr.contains(':') == self.firstBlock.contains(':') &&
                      int(self.firstBlock.split('/')[1]) >= int(self.cidr.split('/')[1]) && (!has(self.blockSize) ||
                      int(self.firstBlock.split('/')[1]) == self.blockSize) && (self.cidr.contains(':') ||
                      [self.cidr.findAll('[0-9]+')].all(p, [self.firstBlock.findAll('[0-9]+')].all(q, [(int(q[0]) * 16777216 +
                      int(q[1]) * 65536 + int(q[2]) * 256 + int(q[3])) - (int(p[0]) * 16777216 + int(p[1]) * 65536 + int(p[2]) * 256
                      + int(p[3]))].all(offset, offset >= 0 && offset < [4294967296, 2147483648, 1073741824, 536870912, 268435456,
                      134217728, 67108864, 33554432, 16777216, 8388608, 4194304, 2097152, 1048576, 524288, 262144, 131072, 65536,
                      32768, 16384, 8192, 4096, 2048, 1024, 512, 256, 128, 64, 32, 16, 8, 4, 2, 1][int(p[4])])))))
                  - message: lastBlock must be a block of the pool
                    rule: >-
                      !has(self.lastBlock) || (self.cidr.contains(':') == self.lastBlock.contains(':') &&
                      int(self.lastBlock.split('/')[1]) >= int(self.cidr.split('/')[1]) && (!has(self.blockSize) ||
                      int(self.lastBlock.split('/')[1]) == self.blockSize) && (self.cidr.contains(':') ||
                      [self.cidr.findAll('[0-9]+')].all(p, [self.lastBlock.findAll('[0-9]+')].all(q, [(int(q[0]) * 16777216 +
                      int(q[1]) * 65536 + int(q[2]) * 256 + int(q[3])) - (int(p[0]) * 16777216 + int(p[1]) * 65536 + int(p[2]) * 256
                      + int(p[3]))].all(offset, offset >= 0 && offset < [4294967296, 2147483648, 1073741824, 536870912, 268435456,
                      134217728, 67108864, 33554432, 16777216, 8388608, 4194304, 2097152, 1048576, 524288, 262144, 131072, 65536,
                      32768, 16384, 8192, 4096, 2048, 1024, 512, 256, 128, 64, 32, 16, 8, 4, 2, 1][int(p[4])])))))
                  - message: firstBlock must not come after lastBlock
                    rule: >-
                      !has(self.firstBlock) || !has(self.lastBlock) || self.firstBlock.contains(':') || self.lastBlock.contains(':')
                      || [self.firstBlock.findAll('[0-9]+')].all(p, [self.lastBlock.findAll('[0-9]+')].all(q, (int(p[0]) * 16777216
                      + int(p[1]) * 65536 + int(p[2]) * 256 + int(p[3])) <= (int(q[0]) * 16777216 + int(q[1]) * 65536 + int(q[2]) *
                      256 + int(q[3]))))
                  properties:
                    cidr: &range
                      description: A range of addresses, such as 10.244.0.0/16.
                      type: string
                      format: cidr
                      maxLength: 49
                      x-kubernetes-validations:
                      - message: the address must be the first of its range, as in 10.244.0.0/16
                        rule: >-
                          self.contains(':') ? !((int(self.split('/')[1]) <= 112 && self.matches('[1-9a-fA-F]0*/')) ||
                          (self.matches('[1-9a-fA-F]0*::/') && int(self.split('/')[1]) <= 16 * (size(self.split(':')) - 3))) :
                          [self.findAll('[0-9]+')].all(p, (int(p[0]) * 16777216 + int(p[1]) * 65536 + int(p[2]) * 256 + int(p[3])) %
                          [4294967296, 2147483648, 1073741824, 536870912, 268435456, 134217728, 67108864, 33554432, 16777216,
                          8388608, 4194304, 2097152, 1048576, 524288, 262144, 131072, 65536, 32768, 16384, 8192, 4096, 2048, 1024,
                          512, 256, 128, 64, 32, 16, 8, 4, 2, 1][int(p[4])] == 0)
                    blockSize:
                      description: The prefix length of the blocks that nodes get.
                      type: integer
                      minimum: 0
                      maximum: 126
                    firstBlock:
                      description: The first block that nodes get. The default is the first of the range.
                      type: string
                      format: cidr
                      maxLength: 49
                    lastBlock:
                      description: The last block that nodes get. The default is the last of the range.
                      type: string
                      format: cidr
                      maxLength: 49
                    reservations:
                      description: Blocks reserved for specific nodes.
                      type: array
                      maxItems: 5000
                      x-kubernetes-list-type: map
                      x-kubernetes-list-map-keys: [block]
                      items:
                        type: object
                        required: [node, block]
                        properties:
                          node: {type: string, description: The name of the node.}
                          block: {type: string, format: cidr, description: A block of this pool.}
              paths:
                description: The allowed paths to other nodes, in order of preference.
                type: array
                minItems: 1
                maxItems: 64
                items: {type: string, enum: [direct, vxlan, wireguard, sleeve, relay]}
              attachment:
                description: Whether pods are ports of a bridge, or each has its own route.
                type: string
                enum: [bridge, routed]
              policy:
                description: Whether network policies are enforced. Without a value, a flannel network starts with the first policy.
                type: boolean
              egressToNode:
                description: Whether egress policies also apply to traffic to the pod's own node (policy), or not (allow).
                type: string
                enum: [policy, allow]
              missingPolicyTypes:
                description: Has no effect. A policy of crd.projectcalico.org/v1 without types isolates both directions.
                type: string
                enum: [both, fromRules]
              masquerade:
                description: Whether traffic that leaves the cluster gets the node's address. The default is true.
                type: boolean
              masqueradeExempt:
                description: Destinations outside the cluster to which traffic is not masqueraded.
                type: array
                maxItems: 64
                items: *range
              mtu:
                description: The pods' MTU in bytes, or auto for the uplink's MTU minus the encapsulation overhead.
                x-kubernetes-int-or-string: true
                pattern: ^auto$
                minimum: 576
                maximum: 65535
              vxlan:
                description: VXLAN settings.
                type: object
                properties:
                  vni:
                    description: The network identifier. Each network needs its own. The default is 1.
                    type: integer
                    minimum: 1
                    maximum: 16777215
                  port: {type: integer, minimum: 1, maximum: 65535, description: The UDP port. The default is 8472.}
                  driver:
                    description: Whether a VXLAN device of the kernel (the default) or Open vSwitch encapsulates frames.
                    type: string
                    enum: [kernel, openvswitch]
              fabric:
                description: Whether nodes learn direct routes from the API (overlay), or by BGP.
                type: string
                enum: [overlay, bgp]
              bgp:
                description: BGP settings, used if fabric is bgp.
                type: object
                properties:
                  asNumber:
                    description: The autonomous system of the nodes. The default is 64512.
                    type: integer
                    format: int64
                    minimum: 1
                    maximum: 4294967295
                  bfd: {type: boolean, description: Whether nodes detect each other's failures by BFD. The default is true.}
                  peers:
                    description: Routers outside the cluster that every node exchanges routes with.
                    type: array
                    maxItems: 64
                    x-kubernetes-list-type: map
                    x-kubernetes-list-map-keys: [address]
                    items:
                      type: object
                      required: [address, asNumber]
                      properties:
                        address:
                          description: The router's address.
                          type: string
                          anyOf: [{format: ipv4}, {format: ipv6}]
                        asNumber:
                          description: The router's autonomous system.
                          type: integer
                          format: int64
                          minimum: 1
                          maximum: 4294967295
                        maxPrefixes:
                          description: The maximum number of prefixes that the router may announce. The default is 1000.
                          type: integer
                          format: int64
                          minimum: 0
                          maximum: 4294967295
                        password:
                          description: The password for TCP MD5 (RFC 2385).
                          type: object
                          required: [secretKeyRef]
                          properties:
                            secretKeyRef:
                              description: A key of a Secret listed in the manifest setting `secrets`.
                              type: object
                              required: [name, key]
                              properties:
                                name: {type: string, description: The name of the Secret.}
                                key: {type: string, description: The key with the password.}
                        ttlSecurity: {type: boolean, description: Whether the router must be directly connected (RFC 5082).}
                        localRole:
                          description: The role of the nodes towards the router (RFC 9234).
                          type: string
                          enum: [provider, customer, peer, rs-server, rs-client]
                        bfd: {type: boolean, description: Whether nodes detect the router's failure by BFD.}
              authentication:
                description: >-
                  How nodes prove their identity for encryption: by their published keys (nodeKeys), or by the password in the
                  Secret `encryption`. Without a value in any network, they use the password.
                type: string
                enum: [nodeKeys, password]
              wireguardFallback:
                description: Whether encrypted traffic tries WireGuard before the sleeve. It needs node keys, and is the default with them.
                type: boolean
              encryption:
                description: "Whether packets between nodes are encrypted: off, preferred or required."
                # A bare `off` reaches the API server as the boolean.
                x-kubernetes-preserve-unknown-fields: true
                enum: ["off", preferred, required, false]
              fastPath:
                description: >-
                  Whether nodes forward established flows through a cache in BPF: auto or off. The default is auto.
                # A bare `off` reaches the API server as the boolean.
                x-kubernetes-preserve-unknown-fields: true
                enum: [auto, "off", false]
              flowLog:
                description: Whether nodes record their pods' connections. The default is true.
                type: boolean
              services:
                description: Whether Tartan implements Services in place of kube-proxy. The default is false.
                type: boolean
              serviceRanges:
                description: Only for hosts outside Kubernetes. Here the API server assigns cluster IPs, so the list must be empty.
                type: array
                maxItems: 0
                items: *range
              trustedResolvers:
                description: The DNS servers whose answers count for rules by name. The default is the Service kube-dns and 169.254.20.10.
                type: array
                minItems: 1
                items: {type: string, pattern: '^[0-9a-fA-F:.]+$'}
              lookupGraceSeconds:
                description: How long a rule by name still allows an address after its TTL. The default is 600.
                type: integer
                minimum: 0
                maximum: 4294967295
              lookupRenewal:
                description: Whether a pod's connections to an address restart lookupGraceSeconds. The default is true.
                type: boolean
              announceOnAllInterfaces:
                description: Has no effect. A LoadBalancer address is announced on any interface that has its subnet.
                type: boolean
              dockerUserRules:
                description: Has no effect. All rules in Docker's chain DOCKER-USER apply to pods.
                type: boolean
              ignorePodCIDRs:
                description: Whether nodes claim blocks anywhere in the pools, as Calico does, instead of using their podCIDRs.
                type: boolean
              nodeSourceAddress:
                description: The address from which nodes connect to pods on the path direct. A network without a value uses block.
                type: string
                enum: [uplink, block]
              serviceMesh:
                description: Whether policies can match HTTP requests, which pod proxies check with the agent.
                type: boolean
          status:
            type: object
            description: The status reported by agents.
            properties:
              conditions:
                description: Accepted reports whether the spec is in effect. The message of LastAccepted contains the spec in effect.
                type: array
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [type]
                items:
                  type: object
                  required: [type, status]
                  properties:
                    type: {type: string, description: The name of the condition.}
                    status: {type: string, enum: ["True", "False", Unknown], description: Whether the condition holds.}
                    reason: {type: string, description: The cause as one word.}
                    message: {type: string, description: The details.}
                    observedGeneration: {type: integer, format: int64, description: The generation that the condition refers to.}
                    lastTransitionTime: {type: string, format: date-time, description: When the status last changed.}
