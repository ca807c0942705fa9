apiVersion: tartan.dev/v1alpha1
kind: EgressGateway
metadata: {name: bank}
spec: {selector: app == 'web', nodeSelector: kubernetes.io/hostname == 'n2', addresses: [172.30.201.1, "fd00:30::201:1"]}
