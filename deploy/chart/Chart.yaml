apiVersion: v2
name: tartan
description: A container network with one agent on each node
type: application
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.20.0-0"
