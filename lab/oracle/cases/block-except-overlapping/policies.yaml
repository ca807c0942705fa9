apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: all-but-two
  namespace: x
spec:
  podSelector: {matchLabels: {pod: a}}
  policyTypes: [Egress]
  egress:
  - to:
    - ipBlock:
        cidr: "$pods"
        except: ["$x/b", "$y/b"]
    - ipBlock:
        cidr: "$pods"
        except: ["$y/b"]
