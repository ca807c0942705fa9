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
