{{- $_ := merge .Values (dict "apiServerPort" 6443 "kubeletConfigDir" "/etc/kubernetes" "installerTtlSeconds" 0) }}
{{- $isRelease := not (empty (lookup "v1" "Namespace" "" "kube-system")) }}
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
{{- if $isRelease }}
# The upgrade fails if the agents hold or reject the settings.
metadata:
  name: tartan-installer
  namespace: tartan-system
  annotations:
{{- /* A first installation needs no Job, and may have no node yet to run it. */}}
{{- $hasKind := lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" "clusternetworks.tartan.dev" }}
{{- if and $hasKind (lookup "tartan.dev/v1alpha1" "ClusterNetwork" "" "default") }}
    helm.sh/hook: post-install,post-upgrade,post-rollback
{{- else }}
    helm.sh/hook: post-upgrade,post-rollback
{{- end }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
{{- else }}
metadata:
  # A Job cannot be changed, so other settings need another name.
  name: tartan-installer-{{ toJson .Values | sha256sum | trunc 8 }}
  namespace: tartan-system
  annotations:
    argocd.argoproj.io/hook: Sync
spec:
{{- if ne (toJson .Values.installerTtlSeconds) "-1" }}
  # The Job must be gone before the same manifest is applied again, as in a rollback. That also ends its token.
  ttlSecondsAfterFinished: {{ toJson .Values.installerTtlSeconds }}
{{- end }}
  activeDeadlineSeconds: 3600
{{- end }}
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
{{- if .Values.network.services }}
      initContainers:
      # The API server's cluster IP may not work until this revision is applied.
      - name: find-api-server
        image: {{ toJson .Values.image }}
        command: [tartan, find-api-server, /host/kubelet]
        env:
        - {name: TARTAN_AGENT_STATE_DIR, value: /host/state}
        resources:
          requests: {cpu: 10m, memory: 20Mi}
        securityContext:
          seLinuxOptions: {type: spc_t}
          capabilities: {drop: [ALL]}
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          seccompProfile: {type: RuntimeDefault}
        volumeMounts:
        - {name: kubelet, mountPath: /host/kubelet, readOnly: true}
        - {name: state, mountPath: /host/state, readOnly: true}
        - {name: api-servers, mountPath: /var/lib/tartan}
{{- end }}
      containers:
      - name: update-network
        image: {{ toJson .Values.image }}
        command: [tartan, create-network, /etc/tartan/network.yaml]
        env:
        - {name: TARTAN_NETWORK_STEP, value: update}
{{- if $isRelease }}
        - {name: TARTAN_WAIT_FOR_NETWORK, value: "true"}
{{- end }}
{{- if .Values.apiServerHost }}
        - {name: KUBERNETES_SERVICE_HOST, value: {{ toJson .Values.apiServerHost }} }
        - {name: KUBERNETES_SERVICE_PORT, value: "{{ .Values.apiServerPort }}"}
{{- end }}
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
{{- if .Values.network.services }}
        - {name: api-servers, mountPath: /var/lib/tartan, readOnly: true}
{{- end }}
      volumes:
{{- if .Values.network.services }}
      - name: kubelet
        hostPath: {path: {{ toJson .Values.kubeletConfigDir }}, type: DirectoryOrCreate}
      - name: state
        hostPath: {path: /var/lib/tartan, type: DirectoryOrCreate}
      - name: api-servers
        emptyDir: {}
{{- end }}
      - name: config
        configMap: {name: tartan}
      # The container only checks that the file exists, and cannot read it.
      - name: secret-encryption
        secret: {secretName: encryption, defaultMode: 0400, optional: true}
