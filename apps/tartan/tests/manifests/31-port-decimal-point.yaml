# A spreadsheet may export a port number with a decimal point, such as 80.0.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: tills
spec:
  podSelector:
    matchLabels:
      app: tills
  ingress:
    - ports:
        - port: 80.0
        - port: 0080
          protocol: UDP
