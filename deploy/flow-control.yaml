# Gives Tartan's agents a share of the API server of their own, so that agents and other service accounts do not delay each other.
# Before Kubernetes 1.29 write another version for `v1`: kubectl api-versions | grep flowcontrol
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: PriorityLevelConfiguration
metadata:
  name: tartan
spec:
  type: Limited
  limited:
    limitResponse:
      type: Queue
      # All agents are one user, so all their requests wait in the same queue. Beyond it they get 429, and ask again later.
      queuing: {queues: 1, handSize: 1, queueLengthLimit: 1000}
---
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata:
  name: tartan
spec:
  priorityLevelConfiguration: {name: tartan}
  # Behind the schemas of nodes and the control plane, before that of all service accounts (9000).
  matchingPrecedence: 1000
  rules:
  - subjects:
    - kind: ServiceAccount
      serviceAccount: {name: tartan, namespace: tartan-system}
    resourceRules:
    - {verbs: ["*"], apiGroups: ["*"], resources: ["*"], clusterScope: true, namespaces: ["*"]}
    nonResourceRules:
    - {verbs: ["*"], nonResourceURLs: ["*"]}
