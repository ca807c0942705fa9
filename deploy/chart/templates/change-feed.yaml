{{- if .Values.changeFeed }}
# The change feed sends the changes of all nodes' pods to the agents in one event a second.
apiVersion: v1
kind: ConfigMap
metadata:
  name: tartan-change-feed
  namespace: tartan-system
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: tartan-change-feed
  namespace: tartan-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: tartan-change-feed
rules:
- apiGroups: [tartan.dev]
  resources: [nodeendpoints]
  verbs: [get, list, watch]
# To detect another cluster or a replaced CRD, before reporting that many objects were deleted.
- apiGroups: [""]
  resources: [namespaces]
  resourceNames: [kube-system]
  verbs: [get]
- apiGroups: [apiextensions.k8s.io]
  resources: [customresourcedefinitions]
  resourceNames: [nodeendpoints.tartan.dev]
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: tartan-change-feed
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: tartan-change-feed
subjects:
- kind: ServiceAccount
  name: tartan-change-feed
  namespace: tartan-system
---
# Agents must not get this role: whoever writes the feed can give any address any pod's labels.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: tartan-change-feed
  namespace: tartan-system
rules:
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [tartan-change-feed]
  verbs: [get, list, update, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: tartan-change-feed
  namespace: tartan-system
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: tartan-change-feed
subjects:
- kind: ServiceAccount
  name: tartan-change-feed
  namespace: tartan-system
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: tartan-change-feed
  namespace: tartan-system
  labels:
    app.kubernetes.io/name: tartan-change-feed
spec:
  replicas: 2
  # The replicas need different nodes, and a cluster may have no third one.
  strategy:
    rollingUpdate: {maxUnavailable: 1, maxSurge: 0}
  selector:
    matchLabels:
      app.kubernetes.io/name: tartan-change-feed
  template:
    metadata:
      labels:
        app.kubernetes.io/name: tartan-change-feed
    spec:
      serviceAccountName: tartan-change-feed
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
      # The writer must not depend on the pods' policies.
      hostNetwork: true
      dnsPolicy: Default
      priorityClassName: system-cluster-critical
      nodeSelector: {kubernetes.io/os: linux}
      tolerations:
      - {key: node-role.kubernetes.io/control-plane, operator: Exists}
      affinity:
        # Root on the writer's node can use its token.
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            preference:
              matchExpressions:
              - {key: node-role.kubernetes.io/control-plane, operator: Exists}
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels:
                app.kubernetes.io/name: tartan-change-feed
      containers:
      - name: writer
        image: {{ toJson .Values.image }}
        command: [tartand, change-feed]
{{- if .Values.apiServerHost }}
        env:
        - {name: KUBERNETES_SERVICE_HOST, value: {{ toJson .Values.apiServerHost }} }
        - {name: KUBERNETES_SERVICE_PORT, value: "{{ .Values.apiServerPort }}"}
{{- end }}
        resources:
          requests: {cpu: 100m, memory: 100Mi}
        securityContext:
          runAsNonRoot: true
          runAsUser: 65534
          capabilities: {drop: [ALL]}
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          seccompProfile: {type: RuntimeDefault}
{{- end }}
