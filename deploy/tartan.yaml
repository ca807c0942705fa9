# Tartan for Kubernetes. `tartan manifest` prints this file with your settings.
apiVersion: v1
kind: Namespace
metadata:
  name: tartan-system
  labels:
    # Agents change the network of their nodes.
    pod-security.kubernetes.io/enforce: privileged
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: tartan
  namespace: tartan-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: tartan
rules:
- apiGroups: [""]
  resources: [namespaces, nodes, pods, serviceaccounts]
  verbs: [get, list, watch]
# Rules of policies may name Services, which nodes also announce by BGP.
- apiGroups: [""]
  resources: [services, endpoints]
  verbs: [get, list, watch]
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices]
  verbs: [get, list, watch]
- apiGroups: [networking.k8s.io]
  resources: [networkpolicies]
  verbs: [get, list, watch]
- apiGroups: [policy.networking.k8s.io]
  resources: [clusternetworkpolicies]
  verbs: [get, list, watch]
- apiGroups: [security.istio.io]
  resources: [authorizationpolicies]
  verbs: [get, list, watch]
- apiGroups: [projectcalico.org, crd.projectcalico.org]
  resources:
  - bgpconfigurations
  - bgpfilters
  - bgppeers
  - felixconfigurations
  - globalnetworkpolicies
  - globalnetworksets
  - hostendpoints
  - ipamconfigs
  - ipamconfigurations
  - ippools
  - ipreservations
  - kubecontrollersconfigurations
  - networkpolicies
  - networksets
  - profiles
  - stagedglobalnetworkpolicies
  - stagedkubernetesnetworkpolicies
  - stagednetworkpolicies
  - tiers
  # Calico's own API server asks for these, too.
  - tier.globalnetworkpolicies
  - tier.networkpolicies
  - tier.stagedglobalnetworkpolicies
  - tier.stagednetworkpolicies
  verbs: [get, list, watch]
- apiGroups: [tartan.dev]
  resources: [clusternetworks]
  verbs: [create, get, list, watch]
- apiGroups: [tartan.dev]
  resources: [nodestates, nodeendpoints, addressblocks]
  verbs: [create, delete, get, list, patch, watch]
- apiGroups: [tartan.dev]
  resources: [clusternetworks/status, nodestates/status]
  verbs: [patch]
# Whether a definition was replaced, which deletes its objects.
- apiGroups: [apiextensions.k8s.io]
  resources: [customresourcedefinitions]
  resourceNames:
  - addressblocks.tartan.dev
  - clusternetworks.tartan.dev
  - nodeendpoints.tartan.dev
  - nodestates.tartan.dev
  verbs: [get]
# The condition NetworkUnavailable, and what nodes of flannel read.
- apiGroups: [""]
  resources: [nodes/status]
  verbs: [patch]
- apiGroups: [""]
  resources: [events]
  verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: tartan
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: tartan
subjects:
- kind: ServiceAccount
  name: tartan
  namespace: tartan-system
---
# By these leases kubelets show that their nodes are alive.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: tartan
  namespace: kube-node-lease
rules:
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: tartan
  namespace: kube-node-lease
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: tartan
subjects:
- kind: ServiceAccount
  name: tartan
  namespace: tartan-system
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: tartan
  namespace: tartan-system
data:
  # After a change: kubectl -n tartan-system rollout restart daemonset tartan
  tartand.toml: |
    store = "kubernetes"
    metrics_listen = "127.0.0.1:8475"
    cni_config_dir = "/etc/cni/net.d"
    sysctl_dir = "/host/proc/sys"
    bpf_dir = "/host/bpf/tartan"
  # Created by the first agent if the cluster has no ClusterNetwork. Later changes: kubectl edit clusternetwork default
  network.yaml: |
    apiVersion: tartan.dev/v1alpha1
    kind: ClusterNetwork
    metadata: {name: default}
    spec: {"preset":"flannel"}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: tartan
  namespace: tartan-system
  labels:
    app.kubernetes.io/name: tartan
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: tartan
  # Pods keep their network while the agent of their node is replaced.
  updateStrategy:
    rollingUpdate:
      maxUnavailable: 10%
  minReadySeconds: 5
  template:
    metadata:
      labels:
        app.kubernetes.io/name: tartan
    spec:
      serviceAccountName: tartan
      hostNetwork: true
      dnsPolicy: Default
      priorityClassName: system-node-critical
      terminationGracePeriodSeconds: 10
      tolerations:
      - operator: Exists
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions:
              - {key: kubernetes.io/os, operator: In, values: [linux]}
              # Keeps the agent off a node, as while it moves from another network.
              - {key: tartan.dev/agent, operator: NotIn, values: [disabled]}
      initContainers:
      - name: install-cni
        image: "tartan:0.1.0"
        command: [tartan, install-cni]
        securityContext:
          # Where SELinux is enforced, other types may not use the folders of the node.
          seLinuxOptions: {type: spc_t}
          capabilities: {drop: [ALL]}
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          seccompProfile: {type: RuntimeDefault}
        volumeMounts:
        - {name: cni-plugins, mountPath: /opt/cni/bin}
      - name: create-network
        image: "tartan:0.1.0"
        command: [tartan, create-network, /etc/tartan/network.yaml]
        securityContext:
          seLinuxOptions: {type: spc_t}
          capabilities: {drop: [ALL]}
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          seccompProfile: {type: RuntimeDefault}
        volumeMounts:
        - {name: config, mountPath: /etc/tartan/network.yaml, subPath: network.yaml}
        - {name: state, mountPath: /var/lib/tartan, readOnly: true}
      containers:
      - name: tartand
        image: "tartan:0.1.0"
        command: [tartand]
        env:
        - name: TARTAN_NODE_NAME
          valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
        securityContext:
          seLinuxOptions: {type: spc_t}
          capabilities:
            drop: [ALL]
            add:
            - NET_ADMIN
            - NET_RAW
            - SYS_ADMIN
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          seccompProfile: {type: RuntimeDefault}
        # The agent answers on the node's loopback interface only.
        startupProbe:
          httpGet: {host: 127.0.0.1, port: 8475, path: /healthz}
          periodSeconds: 2
          timeoutSeconds: 5
          failureThreshold: 30
        livenessProbe:
          httpGet: {host: 127.0.0.1, port: 8475, path: /healthz}
          periodSeconds: 10
          timeoutSeconds: 5
          failureThreshold: 6
        readinessProbe:
          httpGet: {host: 127.0.0.1, port: 8475, path: /readyz}
          periodSeconds: 5
          timeoutSeconds: 5
        # A limit would slow down the start of pods.
        resources:
          requests: {cpu: 100m, memory: 100Mi}
        volumeMounts:
        - {name: config, mountPath: /etc/tartan/tartand.toml, subPath: tartand.toml}
        - {name: state, mountPath: /var/lib/tartan}
        - {name: run, mountPath: /run/tartan}
        - {name: cni-config, mountPath: /etc/cni/net.d}
        # As containerd names the network namespaces of pods.
        - {name: netns, mountPath: /var/run/netns, readOnly: true, mountPropagation: HostToContainer}
        - {name: sysctl, mountPath: /host/proc/sys/net}
        - {name: bpf, mountPath: /host/bpf}
        # The sleeve's device is made by /dev/net/tun.
        - {name: tun, mountPath: /dev/net}
      volumes:
      - name: config
        configMap: {name: tartan}
      - name: state
        hostPath: {path: /var/lib/tartan, type: DirectoryOrCreate}
      - name: run
        hostPath: {path: /run/tartan, type: DirectoryOrCreate}
      - name: cni-config
        hostPath: {path: /etc/cni/net.d, type: DirectoryOrCreate}
      - name: cni-plugins
        hostPath: {path: /opt/cni/bin, type: DirectoryOrCreate}
      - name: netns
        hostPath: {path: /run/netns, type: DirectoryOrCreate}
      - name: sysctl
        hostPath: {path: /proc/sys/net}
      - name: bpf
        hostPath: {path: /sys/fs/bpf}
      - name: tun
        hostPath: {path: /dev/net, type: DirectoryOrCreate}
---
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
        description: A network of the cluster. Everything in its spec is optional.
        properties:
          spec:
            type: object
            properties:
              preset:
                description: Whose defaults apply. flannel unless given.
                type: string
                enum: [flannel, canal, calico, weave]
              pools:
                description: The ranges that pods get addresses from. 10.244.0.0/16 unless given, or 10.32.0.0/12 with the preset weave.
                type: array
                minItems: 1
                maxItems: 64
                items:
                  type: object
                  required: [cidr]
                  properties:
                    cidr: {type: string, format: cidr}
                    blockSize:
                      description: The prefix length of the part that one node gets.
                      type: integer
                      minimum: 0
                      maximum: 126
                    firstBlock: {type: string, format: cidr}
                    lastBlock: {type: string, format: cidr}
                    reservations:
                      description: Blocks that only one node each may have.
                      type: array
                      maxItems: 5000
                      items:
                        type: object
                        required: [node, block]
                        properties:
                          node: {type: string}
                          block: {type: string, format: cidr}
              paths:
                description: How packets may get to other nodes, best first.
                type: array
                minItems: 1
                items: {type: string, enum: [direct, vxlan, sleeve, relay]}
              attachment:
                description: Whether pods are ports of a bridge, or each has a route of its own.
                type: string
                enum: [bridge, routed]
              policy:
                description: Whether NetworkPolicies are enforced.
                type: boolean
              egressToNode:
                description: What pods may send to their own node. policy is what their egress policies allow.
                type: string
                enum: [policy, allow]
              masquerade:
                description: Whether pods leave the cluster with their node's address. They do unless given.
                type: boolean
              masqueradeExempt:
                description: Destinations outside the cluster that see the pods' own addresses.
                type: array
                maxItems: 64
                items: {type: string, format: cidr}
              mtu:
                description: The pods' MTU in bytes, or auto.
                x-kubernetes-int-or-string: true
              vxlan:
                type: object
                properties:
                  vni: {type: integer, minimum: 1, maximum: 16777215}
                  port: {type: integer, minimum: 1, maximum: 65535}
                  driver: {type: string, enum: [kernel, openvswitch]}
              fabric:
                description: Whether nodes learn direct routes from the API, or by BGP.
                type: string
                enum: [overlay, bgp]
              bgp:
                type: object
                properties:
                  asNumber: {type: integer, format: int64, minimum: 1, maximum: 4294967295}
                  bfd: {type: boolean}
                  peers:
                    description: Routers outside of the cluster that every node exchanges routes with.
                    type: array
                    maxItems: 64
                    items:
                      type: object
                      required: [address, asNumber]
                      properties:
                        address: {type: string}
                        asNumber: {type: integer, format: int64, minimum: 1, maximum: 4294967295}
                        maxPrefixes: {type: integer, format: int64, minimum: 0, maximum: 4294967295}
                        password:
                          type: object
                          required: [secretKeyRef]
                          properties:
                            secretKeyRef:
                              type: object
                              required: [name, key]
                              properties:
                                name: {type: string}
                                key: {type: string}
                        ttlSecurity: {type: boolean}
                        localRole: {type: string, enum: [provider, customer, peer, rs-server, rs-client]}
                        bfd: {type: boolean}
              encryption:
                # A bare `off` reaches the API server as the boolean.
                x-kubernetes-preserve-unknown-fields: true
                enum: ["off", preferred, required, false]
              serviceMesh:
                description: Whether proxies of pods ask agents about calls, so that policies may depend on them.
                type: boolean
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
---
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
---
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
---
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
            type: object
            required: [network, cidr, node, nodeName]
            properties:
              network: {type: string}
              cidr: {type: string, format: cidr}
              node: {type: string}
              nodeName: {type: string}
