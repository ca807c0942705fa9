{{- /* `helm upgrade --reuse-values` ignores values.yaml, and earlier releases lack these keys. */}}
{{- $_ := merge .Values (dict "cniBinDir" "/opt/cni/bin" "cniConfDir" "/etc/cni/net.d" "apiServerPort" 6443) }}
{{- $_ := merge .Values (dict "healthPort" 8475 "metricsPort" 8476 "sleevePort" 8473 "wireguardPort" 8477) }}
{{- $_ := merge .Values (dict "resources" (dict "requests" (dict "cpu" "100m" "memory" "100Mi"))) }}
{{- /* Helm refuses to adopt a namespace that a user has created, for example for a Secret. */}}
{{- $namespace := lookup "v1" "Namespace" "" "tartan-system" }}
{{- $owner := dig "metadata" "annotations" "meta.helm.sh/release-name" "" $namespace }}
{{- $isForeign := and (not (empty $namespace)) (ne $owner .Release.Name) }}
{{- /* `helm template` cannot look anything up, and its output must not change from run to run. */}}
{{- $isRelease := not (empty (lookup "v1" "Namespace" "" "kube-system")) }}
# Tartan for Kubernetes. `tartan manifest` prints this file with your settings.
{{- if not $isForeign }}
apiVersion: v1
kind: Namespace
metadata:
  name: tartan-system
  labels:
    # Agents change the network of their nodes.
    pod-security.kubernetes.io/enforce: privileged
{{- end }}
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
{{- if .Values.metrics }}
# To authorize clients that read metrics.
- apiGroups: [authentication.k8s.io]
  resources: [tokenreviews]
  verbs: [create]
- apiGroups: [authorization.k8s.io]
  resources: [subjectaccessreviews]
  verbs: [create]
{{- end }}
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
{{- if .Values.loadBalancers }}
subjects:
- kind: ServiceAccount
  name: tartan
  namespace: tartan-system
{{- end }}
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
    metrics_listen = "127.0.0.1:{{ .Values.healthPort }}"
    cni_config_dir = "/etc/cni/net.d"
    sysctl_dir = "/host/proc/sys"
    bpf_dir = "/host/bpf/tartan"
  # The installer creates this network, or applies the keys that have changed here.
  network.yaml: |
{{- if $isRelease }}
    # helm-revision: {{ .Release.Revision }}-{{ now | unixEpoch }}
{{- end }}
    apiVersion: tartan.dev/v1alpha1
    kind: ClusterNetwork
    metadata: {name: default}
    spec: {{ toJson .Values.network }}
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
        tartan.dev/network-checksum: "{{ toJson .Values.network | sha256sum }}"
    spec:
      serviceAccountName: tartan
{{- if .Values.imagePullSecrets }}
      imagePullSecrets:
{{- range .Values.imagePullSecrets }}
{{- if kindIs "string" . }}
      - name: {{ toJson . }}
{{- else }}
      - {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}
      hostNetwork: true
      dnsPolicy: Default
      priorityClassName: system-node-critical
      terminationGracePeriodSeconds: 10
      tolerations:
{{- if .Values.tolerations }}
      # A node is not ready until its agent has run.
      - {key: node.kubernetes.io/not-ready, operator: Exists}
{{- range .Values.tolerations }}
      - {{ toJson . }}
{{- end }}
{{- else }}
      - operator: Exists
{{- end }}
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
        image: {{ toJson .Values.image }}
        command: [tartan, install-cni]
        resources: {{ toJson .Values.resources }}
        securityContext:
          # Where SELinux is enforced, other types may not access the node's directories.
          seLinuxOptions: {type: spc_t}
          capabilities: {drop: [ALL]}
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          seccompProfile: {type: RuntimeDefault}
        volumeMounts:
        - {name: cni-plugins, mountPath: /opt/cni/bin}
{{- if .Values.network.services }}
      # Without kube-proxy, the agent cannot use the API server's cluster IP before it has reached the server.
      - name: find-api-server
        image: {{ toJson .Values.image }}
        command: [tartan, find-api-server, /host/kubelet]
        resources: {{ toJson .Values.resources }}
        securityContext:
          seLinuxOptions: {type: spc_t}
          capabilities: {drop: [ALL]}
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          seccompProfile: {type: RuntimeDefault}
        volumeMounts:
        - {name: kubelet, mountPath: /host/kubelet, readOnly: true}
        - {name: state, mountPath: /var/lib/tartan}
{{- end }}
      - name: create-network
        image: {{ toJson .Values.image }}
        command: [tartan, create-network, /etc/tartan/network.yaml]
        env:
        - {name: TARTAN_NETWORK_STEP, value: create}
{{- if .Values.apiServerHost }}
        - {name: KUBERNETES_SERVICE_HOST, value: {{ toJson .Values.apiServerHost }} }
        - {name: KUBERNETES_SERVICE_PORT, value: "{{ .Values.apiServerPort }}"}
{{- end }}
        resources: {{ toJson .Values.resources }}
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
        image: {{ toJson .Values.image }}
        command: [tartand]
        env:
        - name: TARTAN_NODE_NAME
          valueFrom: {fieldRef: {apiVersion: v1, fieldPath: spec.nodeName}}
        - name: TARTAN_NODE_IP
          valueFrom: {fieldRef: {apiVersion: v1, fieldPath: status.hostIP}}
        - {name: TARTAN_HOST_CNI_BIN_DIR, value: {{ toJson .Values.cniBinDir }} }
        - {name: TARTAN_HOST_CNI_CONF_DIR, value: {{ toJson .Values.cniConfDir }} }
        - {name: TARTAN_MANIFEST_NETWORK, value: /etc/tartan/network.yaml}
{{- if ne (toJson .Values.sleevePort) "8473" }}
        - {name: TARTAN_SLEEVE_PORT, value: "{{ .Values.sleevePort }}"}
{{- end }}
{{- if ne (toJson .Values.wireguardPort) "8477" }}
        - {name: TARTAN_WIREGUARD_PORT, value: "{{ .Values.wireguardPort }}"}
{{- end }}
{{- if .Values.apiServerHost }}
        - {name: KUBERNETES_SERVICE_HOST, value: {{ toJson .Values.apiServerHost }} }
        - {name: KUBERNETES_SERVICE_PORT, value: "{{ .Values.apiServerPort }}"}
{{- end }}
{{- if .Values.interface }}
        - name: TARTAN_INTERFACE
          value: {{ toJson .Values.interface }}
{{- end }}
{{- if .Values.nodePortAddresses }}
        - {name: TARTAN_NODE_PORT_ADDRESSES, value: {{ toJson .Values.nodePortAddresses }} }
{{- end }}
{{- if .Values.externalIpRanges }}
        - {name: TARTAN_EXTERNAL_IP_RANGES, value: {{ toJson .Values.externalIpRanges }} }
{{- end }}
{{- if .Values.arpRateLimit }}
        - {name: TARTAN_ARP_RATE_LIMIT, value: "{{ .Values.arpRateLimit }}"}
{{- end }}
{{- if .Values.log }}
        - {name: TARTAN_LOG, value: {{ toJson .Values.log }} }
{{- end }}
{{- if .Values.guards }}
        - {name: TARTAN_GUARDS, value: {{ toJson .Values.guards }} }
{{- end }}
{{- if .Values.cipher }}
        - {name: TARTAN_CIPHER, value: {{ toJson .Values.cipher }} }
{{- end }}
{{- if ne (toJson .Values.probes) "null" }}
        - {name: TARTAN_PROBES, value: "{{ .Values.probes }}"}
{{- end }}
{{- if .Values.flowMetrics }}
        - {name: TARTAN_FLOW_METRICS, value: "true"}
{{- end }}
{{- if .Values.flowFile }}
        - {name: TARTAN_FLOW_FILE, value: /var/lib/tartan/flows.log}
{{- end }}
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
          httpGet: {host: 127.0.0.1, port: {{ .Values.healthPort }}, path: /healthz}
          periodSeconds: 2
          timeoutSeconds: 5
          failureThreshold: 30
        livenessProbe:
          httpGet: {host: 127.0.0.1, port: {{ .Values.healthPort }}, path: /healthz}
          periodSeconds: 10
          timeoutSeconds: 5
          failureThreshold: 6
        readinessProbe:
          httpGet: {host: 127.0.0.1, port: {{ .Values.healthPort }}, path: /readyz}
          periodSeconds: 5
          timeoutSeconds: 5
        resources: {{ toJson .Values.resources }}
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
{{- range .Values.secrets }}
{{- if ne . "encryption" }}
        - {name: secret-{{ . }}, mountPath: /etc/tartan/secrets/{{ . }}, readOnly: true}
{{- end }}
{{- end }}
{{- if .Values.metrics }}
      # Proxies the agent's metrics, so that remote clients do not connect to a privileged process.
      - name: metrics
        image: {{ toJson .Values.image }}
        command: [tartan, serve-metrics, --address, $(POD_IP), --port, "{{ .Values.metricsPort }}", --from, "127.0.0.1:{{ .Values.healthPort }}"]
        env:
        - name: POD_IP
          valueFrom: {fieldRef: {apiVersion: v1, fieldPath: status.podIP}}
{{- if .Values.apiServerHost }}
        - {name: KUBERNETES_SERVICE_HOST, value: {{ toJson .Values.apiServerHost }} }
        - {name: KUBERNETES_SERVICE_PORT, value: "{{ .Values.apiServerPort }}"}
{{- end }}
        ports:
        - {name: metrics, containerPort: {{ .Values.metricsPort }} }
        securityContext:
          runAsNonRoot: true
          runAsUser: 65534
          capabilities: {drop: [ALL]}
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          seccompProfile: {type: RuntimeDefault}
        resources:
          requests: {cpu: 10m, memory: 20Mi}
{{- end }}
      volumes:
      - name: config
        configMap: {name: tartan}
      - name: state
        hostPath: {path: /var/lib/tartan, type: DirectoryOrCreate}
      - name: run
        hostPath: {path: /run/tartan, type: DirectoryOrCreate}
      - name: cni-config
        hostPath: {path: {{ toJson .Values.cniConfDir }}, type: DirectoryOrCreate}
      - name: cni-plugins
        hostPath: {path: {{ toJson .Values.cniBinDir }}, type: DirectoryOrCreate}
      - name: netns
        hostPath: {path: /run/netns, type: DirectoryOrCreate}
      - name: sysctl
        hostPath: {path: /proc/sys/net}
      - name: bpf
        hostPath: {path: /sys/fs/bpf}
      - name: tun
        hostPath: {path: /dev/net, type: DirectoryOrCreate}
{{- if .Values.network.services }}
      - name: kubelet
        hostPath: {path: {{ toJson .Values.kubeletConfigDir }}, type: DirectoryOrCreate}
{{- end }}
      - name: secret-encryption
        secret: {secretName: encryption, defaultMode: 0400, optional: true}
{{- range .Values.secrets }}
{{- if ne . "encryption" }}
      - name: secret-{{ . }}
        secret: {secretName: {{ toJson . }}, defaultMode: 0400, optional: true}
{{- end }}
{{- end }}
