# Settings of the manifest: `tartan manifest --set KEY=VALUE`, or `helm install --set KEY=VALUE`.

# The image with the agent, the CNI plugin and the CLI.
image: tartan:0.4.0

# Names of Secrets in the namespace tartan-system with the credentials for the image's registry.
imagePullSecrets: []

# The interface to the other nodes: a name, a pattern (en[op]*), a range of addresses, or can-reach=ADDRESS.
# By default it is the one with the Node's InternalIP.
interface: ""

# The directories in which the nodes' container runtime looks for CNI plugins and for their configuration.
cniBinDir: /opt/cni/bin
cniConfDir: /etc/cni/net.d

# The API server's host and port. By default agents use the Service `kubernetes`. With `network.services`, they use its
# endpoints, or the address in the kubelet's kubeconfig, which they look for in this directory.
apiServerHost: ""
apiServerPort: 6443
kubeletConfigDir: /etc/kubernetes

# With `network.services`: the ranges in which the nodes' addresses have node ports, and the ranges that `externalIPs` must
# be in, separated by commas. By default, node ports are on all addresses but 127.0.0.0/8, and any external IP is allowed.
nodePortAddresses: ""
externalIpRanges: ""

# Secrets in the namespace tartan-system with passwords of BGP routers. The Secret `encryption`, with the password for
# encryption between nodes, is always mounted.
secrets: []

# Whether a ValidatingAdmissionPolicy limits each agent to its own node. It needs Kubernetes 1.30. Without a value, Helm adds it
# if the server has that version, and `tartan manifest` always does.
admissionPolicy:

# Whether agents may assign the addresses of LoadBalancer Services. The installer also allows it if an IPPool has such addresses.
loadBalancers: false

# Maximum number of ARP frames that an agent sends for LoadBalancer and egress addresses in a second. By default, 200.
arpRateLimit:

# Further settings of the agent: its log level, the backend of its anti-spoofing guards, the sleeve's only cipher, and whether it
# probes other nodes. By default, info, bpf, the fastest, and true.
log:
guards:
cipher:
probes:

# Outside a Helm release: the seconds after which Kubernetes deletes the finished installer Job, or -1 to keep it.
installerTtlSeconds: 0

# Whether a Deployment sends the changes of all nodes' pods to the agents in one event a second. It relieves the API server
# in large clusters with network policy or the flow log.
changeFeed: false

# Whether each node serves metrics at its address, to clients that the Kubernetes API authorizes.
metrics: false

# Whether the metrics count connections and bytes by workload pair.
flowMetrics: false

# Whether each node appends a record of every connection to its file /var/lib/tartan/flows.log.
flowFile: false

# Ports that agents use on their nodes: health checks (TCP, loopback only), metrics (TCP), the sleeve tunnel and WireGuard (UDP).
healthPort: 8475
metricsPort: 8476
sleevePort: 8473
wireguardPort: 8477

# The resources of the agent and of its init containers. A CPU limit would slow down the start of pods.
resources:
  requests: {cpu: 100m, memory: 100Mi}

# The taints that agents tolerate, besides those of a node that is not ready. By default they tolerate all.
tolerations: []

# Keys of the `spec` of the ClusterNetwork `default`. An upgrade changes only the keys that it names.
# `tartan manifest` accepts them without the prefix `network.`.
network: {}
