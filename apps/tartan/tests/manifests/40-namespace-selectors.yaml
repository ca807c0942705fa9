apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: intake
  namespace: clinic
spec:
  podSelector:
    matchLabels:
      app: intake
  ingress:
    - from:
        # any pod of these namespaces
        - namespaceSelector:
            matchLabels:
              department: reception
        # these pods of these namespaces
        - namespaceSelector:
            matchLabels:
              department: laboratory
          podSelector:
            matchLabels:
              role: sender
        # every pod
        - namespaceSelector: {}
          podSelector: {}
    # a peer may match either of the two selectors
    - from:
        - namespaceSelector:
            matchLabels:
              department: laboratory
        - podSelector:
            matchLabels:
              role: sender
