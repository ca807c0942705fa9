{{- /* Without a value, Helm adds the policy if the API server has the kind. */}}
{{- $_ := set .Values "admissionPolicy" (ternary (semverCompare ">=1.30-0" .Capabilities.KubeVersion.Version) .Values.admissionPolicy (kindIs "invalid" .Values.admissionPolicy)) }}
{{- if .Values.admissionPolicy }}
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
{{- end }}
