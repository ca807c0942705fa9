# Applies this revision's network settings, and fails the upgrade if the agents hold or reject them.
apiVersion: batch/v1
kind: Job
metadata:
  name: tartan-check-network
  namespace: tartan-system
  annotations:
    helm.sh/hook: post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  template:
    spec:
      serviceAccountName: tartan
      restartPolicy: Never
      # The pod network may be what the revision repairs.
      hostNetwork: true
      dnsPolicy: Default
      priorityClassName: system-cluster-critical
      nodeSelector: {kubernetes.io/os: linux}
      tolerations:
      - {operator: Exists, effect: NoSchedule}
      # Nodes that have an agent can pull the image.
      affinity:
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
      - {{ kindIs "string" . | ternary (dict "name" .) . | toJson }}
{{- end }}
{{- end }}
      containers:
      - name: check-network
        image: {{ toJson .Values.image }}
        command: [tartan, create-network, /etc/tartan/network.yaml]
        env:
        # A variable instead of a flag, because the images of earlier releases ignore it.
        - {name: TARTAN_WAIT_FOR_NETWORK, value: "true"}
{{- if .Values.apiServerHost }}
        - {name: KUBERNETES_SERVICE_HOST, value: {{ toJson .Values.apiServerHost }} }
        - {name: KUBERNETES_SERVICE_PORT, value: "{{ .Values.apiServerPort | default 6443 }}"}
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
      volumes:
      - name: config
        configMap: {name: tartan}
      # The container only checks that the file exists, and cannot read it.
      - name: secret-encryption
        secret: {secretName: encryption, defaultMode: 0400, optional: true}
