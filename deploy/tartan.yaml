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
# Policy rules can refer to Services, which nodes also announce by BGP.
- apiGroups: [""]
  resources: [services, endpoints]
  verbs: [get, list, watch]
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices]
  verbs: [get, list, watch]
- apiGroups: [networking.k8s.io]
  resources: [networkpolicies]
  verbs: [get, list, watch]
# To refuse pools that overlap the Services' range.
- apiGroups: [networking.k8s.io]
  resources: [servicecidrs]
  verbs: [get, list, watch]
# To find the blocks of nodes that still run Calico.
- apiGroups: [crd.projectcalico.org]
  resources: [blockaffinities, ipamblocks]
  verbs: [get, list, watch]
- apiGroups: [policy.networking.k8s.io]
  resources: [adminnetworkpolicies, baselineadminnetworkpolicies, clusternetworkpolicies]
  verbs: [get, list, watch]
- apiGroups: [security.istio.io]
  resources: [authorizationpolicies]
  verbs: [get, list, watch]
# To know where Istio's waypoints forward requests to.
- apiGroups: [networking.istio.io]
  resources: [destinationrules, serviceentries, virtualservices, workloadentries]
  verbs: [get, list, watch]
- apiGroups: [gateway.networking.k8s.io]
  resources: [grpcroutes, httproutes, tcproutes, tlsroutes]
  verbs: [get, list, watch]
- apiGroups: [gateway.networking.x-k8s.io]
  resources: [xbackends]
  verbs: [get, list, watch]
- apiGroups: [inference.networking.k8s.io]
  resources: [inferencepools]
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
  # Calico's own API server also requires these permissions.
  - tier.globalnetworkpolicies
  - tier.networkpolicies
  - tier.stagedglobalnetworkpolicies
  - tier.stagednetworkpolicies
  verbs: [get, list, watch]
# Agents create the network if it is missing. Only the installer may change it.
- apiGroups: [tartan.dev]
  resources: [clusternetworks]
  verbs: [create, get, list, watch]
- apiGroups: [tartan.dev]
  resources: [egressgateways]
  verbs: [get, list, watch]
- apiGroups: [tartan.dev]
  resources: [nodestates, nodeendpoints, addressblocks]
  verbs: [create, delete, get, list, patch, watch]
- apiGroups: [tartan.dev]
  resources: [clusternetworks/status, nodestates/status]
  verbs: [patch]
# To detect which CRDs exist, and whether a CRD was replaced, which deletes its objects.
- apiGroups: [apiextensions.k8s.io]
  resources: [customresourcedefinitions]
  verbs: [get, list, watch]
# To detect whether Calico's own API server is down.
- apiGroups: [apiregistration.k8s.io]
  resources: [apiservices]
  resourceNames: [v3.projectcalico.org]
  verbs: [get, list, watch]
# To set the condition NetworkUnavailable, and the annotations that flannel and Calico read during a migration.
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
# To give Services of type LoadBalancer their addresses.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: tartan-load-balancer
rules:
- apiGroups: [""]
  resources: [services/status]
  verbs: [patch]
---
# Agents get this role by the setting `loadBalancers`, or from the installer if an IPPool for load balancers exists.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: tartan-load-balancer
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: tartan-load-balancer
---
# Kubelets renew these leases to show that their nodes are alive.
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
# Agents elect the one that assigns LoadBalancer addresses, and keep the conditions of degraded nodes in Leases.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: tartan-election
  namespace: tartan-system
rules:
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [get, list, create, patch, delete]
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  resourceNames: [tartan-load-balancer]
  verbs: [update]
# To follow the change feed, if it is turned on.
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [tartan-change-feed]
  verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: tartan-election
  namespace: tartan-system
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: tartan-election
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
  # Do not edit this file, because an upgrade replaces it. The chart's values have the agent's other settings.
  tartand.toml: |
    store = "kubernetes"
    metrics_listen = "127.0.0.1:8475"
    cni_config_dir = "/etc/cni/net.d"
    sysctl_dir = "/host/proc/sys"
    bpf_dir = "/host/bpf/tartan"
  # The installer creates this network, or applies the keys that have changed here.
  network.yaml: |
    apiVersion: tartan.dev/v1alpha1
    kind: ClusterNetwork
    metadata: {name: default}
    spec: {}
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
      annotations:
        # Restarts the agents when the network's settings change.
        tartan.dev/network-checksum: "44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a"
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
              # Keeps the agent off a node, for example during migration from another network.
              - {key: tartan.dev/agent, operator: NotIn, values: [disabled, stopped]}
      initContainers:
      - name: install-cni
        image: "tartan:0.4.0"
        command: [tartan, install-cni]
        resources: {"requests":{"cpu":"100m","memory":"100Mi"}}
        securityContext:
          # Where SELinux is enforced, other types may not access the node's directories.
          seLinuxOptions: {type: spc_t}
          capabilities: {drop: [ALL]}
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          seccompProfile: {type: RuntimeDefault}
        volumeMounts:
        - {name: cni-plugins, mountPath: /opt/cni/bin}
      - name: create-network
        image: "tartan:0.4.0"
        command: [tartan, create-network, /etc/tartan/network.yaml]
        env:
        - {name: TARTAN_NETWORK_STEP, value: create}
        resources: {"requests":{"cpu":"100m","memory":"100Mi"}}
        securityContext:
          seLinuxOptions: {type: spc_t}
          capabilities: {drop: [ALL]}
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          seccompProfile: {type: RuntimeDefault}
        volumeMounts:
        - {name: config, mountPath: /etc/tartan/network.yaml, subPath: network.yaml}
        - {name: state, mountPath: /var/lib/tartan, readOnly: true}
        - {name: secret-encryption, mountPath: /etc/tartan/secrets/encryption, readOnly: true}
      containers:
      - name: tartand
        image: "tartan:0.4.0"
        command: [tartand]
        env:
        - name: TARTAN_NODE_NAME
          valueFrom: {fieldRef: {apiVersion: v1, fieldPath: spec.nodeName}}
        - name: TARTAN_NODE_IP
          valueFrom: {fieldRef: {apiVersion: v1, fieldPath: status.hostIP}}
        - {name: TARTAN_HOST_CNI_BIN_DIR, value: "/opt/cni/bin" }
        - {name: TARTAN_HOST_CNI_CONF_DIR, value: "/etc/cni/net.d" }
        - {name: TARTAN_MANIFEST_NETWORK, value: /etc/tartan/network.yaml}
        securityContext:
          seLinuxOptions: {type: spc_t}
          capabilities:
            drop: [ALL]
            add:
            - NET_ADMIN
            - NET_RAW
            - SYS_ADMIN
            # BGP listens on port 179.
            - NET_BIND_SERVICE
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
        resources: {"requests":{"cpu":"100m","memory":"100Mi"}}
        volumeMounts:
        - {name: config, mountPath: /etc/tartan/tartand.toml, subPath: tartand.toml}
        - {name: config, mountPath: /etc/tartan/network.yaml, subPath: network.yaml}
        - {name: state, mountPath: /var/lib/tartan}
        - {name: run, mountPath: /run/tartan}
        - {name: cni-config, mountPath: /etc/cni/net.d}
        - {name: cni-plugins, mountPath: /opt/cni/bin, readOnly: true}
        # The path that containerd uses for pod network namespaces.
        - {name: netns, mountPath: /var/run/netns, readOnly: true, mountPropagation: HostToContainer}
        - {name: sysctl, mountPath: /host/proc/sys/net}
        - {name: bpf, mountPath: /host/bpf}
        # The userspace tunnel (sleeve) needs /dev/net/tun.
        - {name: tun, mountPath: /dev/net}
        - {name: secret-encryption, mountPath: /etc/tartan/secrets/encryption, readOnly: true}
      volumes:
      - name: config
        configMap: {name: tartan}
      - name: state
        hostPath: {path: /var/lib/tartan, type: DirectoryOrCreate}
      - name: run
        hostPath: {path: /run/tartan, type: DirectoryOrCreate}
      - name: cni-config
        hostPath: {path: "/etc/cni/net.d", type: DirectoryOrCreate}
      - name: cni-plugins
        hostPath: {path: "/opt/cni/bin", type: DirectoryOrCreate}
      - name: netns
        hostPath: {path: /run/netns, type: DirectoryOrCreate}
      - name: sysctl
        hostPath: {path: /proc/sys/net}
      - name: bpf
        hostPath: {path: /sys/fs/bpf}
      - name: tun
        hostPath: {path: /dev/net, type: DirectoryOrCreate}
      - name: secret-encryption
        secret: {secretName: encryption, defaultMode: 0400, optional: true}
---
# The installer applies the manifest's settings to the ClusterNetwork, under an account that agents do not have.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: tartan-installer
  namespace: tartan-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: tartan-installer
rules:
- apiGroups: [tartan.dev]
  resources: [clusternetworks]
  verbs: [create, list]
- apiGroups: [tartan.dev]
  resources: [clusternetworks]
  resourceNames: [default]
  verbs: [patch]
- apiGroups: [tartan.dev]
  resources: [nodestates]
  verbs: [list]
# To find the cluster's pod ranges.
- apiGroups: [""]
  resources: [nodes, pods]
  verbs: [list]
# A kubelet may mount an outdated copy of the settings.
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [tartan]
  verbs: [list]
# To let agents assign LoadBalancer addresses if an IPPool has such addresses.
- apiGroups: [projectcalico.org, crd.projectcalico.org]
  resources: [ippools]
  verbs: [list]
- apiGroups: [rbac.authorization.k8s.io]
  resources: [clusterrolebindings]
  resourceNames: [tartan-load-balancer]
  verbs: [patch]
- apiGroups: [rbac.authorization.k8s.io]
  resources: [clusterroles]
  resourceNames: [tartan-load-balancer]
  verbs: [bind]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: tartan-installer
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: tartan-installer
subjects:
- kind: ServiceAccount
  name: tartan-installer
  namespace: tartan-system
---
apiVersion: batch/v1
kind: Job
metadata:
  # A Job cannot be changed, so other settings need another name.
  name: tartan-installer-eccbdbd0
  namespace: tartan-system
  annotations:
    argocd.argoproj.io/hook: Sync
spec:
  # The Job must be gone before the same manifest is applied again, as in a rollback. That also ends its token.
  ttlSecondsAfterFinished: 0
  activeDeadlineSeconds: 3600
  template:
    spec:
      serviceAccountName: tartan-installer
      restartPolicy: Never
      # The pod network may be what the revision repairs.
      hostNetwork: true
      dnsPolicy: Default
      priorityClassName: system-cluster-critical
      nodeSelector: {kubernetes.io/os: linux}
      tolerations:
      - {operator: Exists, effect: NoSchedule}
      affinity:
        # The pod's token may change the network, so it should stay off the nodes that run workloads.
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            preference:
              matchExpressions:
              - {key: node-role.kubernetes.io/control-plane, operator: Exists}
        # Nodes that have an agent can pull the image.
        podAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            podAffinityTerm:
              topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: tartan}
      containers:
      - name: update-network
        image: "tartan:0.4.0"
        command: [tartan, create-network, /etc/tartan/network.yaml]
        env:
        - {name: TARTAN_NETWORK_STEP, value: update}
        terminationMessagePolicy: FallbackToLogsOnError
        resources:
          requests: {cpu: 10m, memory: 20Mi}
        securityContext:
          runAsNonRoot: true
          runAsUser: 65534
          capabilities: {drop: [ALL]}
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          seccompProfile: {type: RuntimeDefault}
        volumeMounts:
        - {name: config, mountPath: /etc/tartan/network.yaml, subPath: network.yaml}
        - {name: secret-encryption, mountPath: /etc/tartan/secrets/encryption, readOnly: true}
      volumes:
      - name: config
        configMap: {name: tartan}
      # The container only checks that the file exists, and cannot read it.
      - name: secret-encryption
        secret: {secretName: encryption, defaultMode: 0400, optional: true}
---
# Limits each agent to the objects of its own node, which its token names.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: tartan-agents
spec:
  failurePolicy: Fail
  # The defaults are spelled out. The API server treats this field as one value, so a server-side apply would otherwise conflict.
  matchConstraints:
    matchPolicy: Equivalent
    namespaceSelector: {}
    objectSelector: {}
    resourceRules:
    - apiGroups: [tartan.dev]
      apiVersions: ["*"]
      operations: [CREATE, UPDATE, DELETE]
      resources: [nodestates, nodestates/status, nodeendpoints, addressblocks]
      scope: "*"
    - apiGroups: [tartan.dev]
      apiVersions: ["*"]
      operations: [CREATE]
      resources: [clusternetworks]
      scope: "*"
    - apiGroups: [tartan.dev]
      apiVersions: ["*"]
      operations: [UPDATE]
      resources: [clusternetworks/status]
      scope: "*"
    - apiGroups: [""]
      apiVersions: [v1]
      operations: [UPDATE]
      resources: [nodes/status]
      scope: "*"
    - apiGroups: [crd.projectcalico.org]
      apiVersions: ["*"]
      operations: [CREATE, UPDATE, DELETE]
      resources: [ipamblocks, blockaffinities]
      scope: "*"
    - apiGroups: [coordination.k8s.io]
      apiVersions: [v1]
      operations: [CREATE, UPDATE, DELETE]
      resources: [leases]
      scope: "*"
  matchConditions:
  - name: agents
    expression: request.userInfo.username == 'system:serviceaccount:tartan-system:tartan'
  variables:
  - name: node
    expression: request.userInfo.?extra[?'authentication.kubernetes.io/node-name'].orValue([''])[0]
  - name: resource
    expression: request.resource.resource
  # The object before and after the request.
  - name: versions
    expression: "[dyn(oldObject), dyn(object)].filter(it, it != null)"
  - name: new
    expression: dyn(object)
  # For each version of a ClusterNetwork, its condition LastAccepted, if it has one.
  - name: accepted
    expression: variables.versions.map(it, it.?status.?conditions.orValue([]).filter(c, c.type == 'LastAccepted'))
  validations:
  - expression: >-
      !(variables.resource in ['nodes', 'nodestates', 'nodeendpoints']) ||
      variables.versions.all(it, it.metadata.name == variables.node)
    message: an agent may change only the objects of its own node
    reason: Forbidden
  - expression: >-
      variables.resource != 'nodestates' || object == null ||
      variables.new.?spec.?node.?name.orValue(variables.node) == variables.node
    message: an agent may publish only its own node's name
    reason: Forbidden
  - expression: >-
      variables.resource != 'addressblocks' || variables.versions.all(it, it.spec.nodeName == variables.node)
    message: an agent may change only the AddressBlocks of its own node
    reason: Forbidden
  - expression: >-
      (variables.resource != 'blockaffinities' || variables.versions.all(it, it.spec.node == variables.node)) &&
      (variables.resource != 'ipamblocks' || variables.versions.all(it, it.spec.affinity == 'host:' + variables.node))
    message: an agent may change Calico's blocks only for its own node
    reason: Forbidden
  - expression: >-
      variables.resource != 'leases' || variables.versions.all(it, it.metadata.name == 'tartan-load-balancer' ||
      it.metadata.?ownerReferences.orValue([]).exists(owner, owner.name == variables.node))
    message: an agent may change only the Leases of its own node
    reason: Forbidden
  # Otherwise a node's keys would stay trusted after its Node is deleted.
  - expression: >-
      !(variables.resource in ['nodestates', 'nodeendpoints', 'addressblocks']) || object == null ||
      !has(variables.new.metadata.finalizers) && has(variables.new.metadata.ownerReferences) &&
      variables.new.metadata.ownerReferences.all(it, it.apiVersion == 'v1' && it.kind == 'Node' && it.name == variables.node)
    message: an agent may write only objects that are deleted together with its Node
    reason: Forbidden
  - expression: variables.resource != 'clusternetworks' || oldObject != null || variables.new.metadata.name == 'default'
    message: an agent may create only the ClusterNetwork default
    reason: Forbidden
  # A starting agent trusts the record of an earlier generation, and checks that of the current one against the spec.
  - expression: >-
      variables.resource != 'clusternetworks' || oldObject == null ||
      variables.accepted[1].all(it, it.observedGeneration <= variables.new.metadata.generation) &&
      variables.accepted[0].all(old, variables.accepted[1].exists(it,
        it.observedGeneration == variables.new.metadata.generation || it.observedGeneration > old.observedGeneration ||
        it.observedGeneration == old.observedGeneration && it.message == old.message))
    message: an agent may not go back to an earlier version of the ClusterNetwork
    reason: Forbidden
  # A request to a Node's status can also change its metadata.
  - expression: >-
      variables.resource != 'nodes' || variables.versions.all(a, variables.versions.all(b,
        a.metadata.all(key, key in ['annotations', 'managedFields', 'resourceVersion'] ||
          key in b.metadata && a.metadata[key] == b.metadata[key]) &&
        a.metadata.?annotations.orValue({}).all(key, key.startsWith('flannel.alpha.coreos.com/') ||
          key.matches('^projectcalico[.]org/(IPv[46](Address|VXLANTunnelAddr)|VXLANTunnelMACAddr(V6)?)$') ||
          key in b.metadata.?annotations.orValue({}) && a.metadata.annotations[key] == b.metadata.annotations[key]) &&
        a.status.all(key, key == 'conditions' || key in b.status && a.status[key] == b.status[key]) &&
        a.status.?conditions.orValue([]).all(it, it.type == 'NetworkUnavailable' || it in b.status.?conditions.orValue([]))))
    message: an agent may change only the condition NetworkUnavailable and the previous network's annotations of its Node
    reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: tartan-agents
spec:
  policyName: tartan-agents
  validationActions: [Deny]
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
---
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
        description: A node's connection details and health summary, written by its agent.
        properties:
          spec:
            description: The data that the node publishes to other nodes.
            type: object
            properties:
              node:
                description: How other nodes reach this one.
                type: object
                required: [id, name, addresses, mtu]
                properties:
                  id: {type: string, description: The node's stable ID.}
                  name: {type: string, description: The node's name.}
                  addresses: {type: array, items: {type: string}, description: The addresses of the node's uplink.}
                  publicAddresses: {type: array, items: {type: string}, description: The addresses that other nodes use instead if this node is behind NAT.}
                  mtu: {type: integer, description: The MTU of the node's uplink.}
                  labels: {type: object, additionalProperties: {type: string}, description: The node's labels.}
                  sleeve:
                    description: The node's endpoint of the userspace tunnel.
                    type: object
                    nullable: true
                    required: [port]
                    properties:
                      port: {type: integer, description: The UDP port.}
                      key: {type: string, description: The public key.}
                  unreachable: {type: array, items: {type: string}, description: The IDs of the nodes that this node cannot reach.}
                  knows: {type: integer, description: The level of object kinds that its agent supports.}
              podCIDRs: {type: array, items: {type: string}, description: The Node's pod CIDRs that are in use.}
              bgp:
                description: The BGP settings from the Node's annotations.
                type: object
                # Kubernetes 1.20 leaves null in place of an object whose keys an apply removes.
                nullable: true
                properties:
                  asNumber: {type: integer, format: int64, description: The node's own autonomous system.}
                  routeReflectorClusterID: {type: string, description: The cluster ID if the node is a route reflector.}
          status:
            type: object
            description: The status reported by agents.
            properties:
              conditions:
                description: The Ready condition reports whether the node is healthy.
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
            description: One entry for each interface.
            type: array
            items:
              type: object
              required: [container, interface, pod, network, addresses]
              properties:
                container: {type: string, description: The runtime's ID of the sandbox.}
                interface: {type: string, description: The name of the interface in the pod.}
                pod: {type: string, description: The namespace and name of the pod.}
                network: {type: string, description: The name of the ClusterNetwork.}
                addresses: {type: array, items: {type: string}, description: The addresses of the interface.}
                labels: {type: object, additionalProperties: {type: string}, description: The pod's labels.}
                ports:
                  description: The pod's named ports.
                  type: array
                  items:
                    type: object
                    required: [name, protocol, port]
                    properties:
                      name: {type: string, description: The port's name.}
                      protocol: {type: string, description: The port's protocol.}
                      port: {type: integer, description: The port's number.}
                serviceAccount: {type: string, description: The pod's service account.}
                names: {type: array, items: {type: string}, description: Additional DNS names of the pod.}
                mac: {type: string, description: The MAC address if the network is one Ethernet segment.}
                sinceMs: {type: integer, format: int64, description: The creation time of the interface in Unix milliseconds.}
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
            description: The claim.
            type: object
            required: [network, cidr, node, nodeName]
            properties:
              network: {type: string, description: The name of the ClusterNetwork.}
              cidr: {type: string, format: cidr, description: The block.}
              node: {type: string, description: The node's stable ID.}
              nodeName: {type: string, description: The node's name.}
---
# `kubectl delete -f` of this manifest would delete the CRDs, and with them all ClusterNetworks and EgressGateways. This policy
# refuses that. Its finalizer keeps it in force after that command.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: tartan-crds
  finalizers: [tartan.dev/crds]
spec:
  matchConstraints:
    resourceRules:
    - apiGroups: [apiextensions.k8s.io]
      apiVersions: ["*"]
      resources: [customresourcedefinitions]
      resourceNames: [clusternetworks.tartan.dev, egressgateways.tartan.dev]
      operations: [DELETE]
  validations:
  - expression: "false"
    message: this CRD holds your settings, so it stays; to delete it, first run `kubectl tartan uninstall`
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: tartan-crds
  finalizers: [tartan.dev/crds]
spec:
  policyName: tartan-crds
  validationActions: [Deny]
