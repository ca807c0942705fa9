apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: deny-all-but-a
  namespace: x
spec:
  podSelector:
    matchExpressions:
    - {key: pod, operator: NotIn, values: [a]}
    - {key: free, operator: DoesNotExist}
  policyTypes: [Ingress]
