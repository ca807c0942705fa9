apiVersion: v1
kind: Pod
metadata: {name: web, namespace: shop, labels: {app: web}}
spec:
  serviceAccountName: web
  containers: [{name: web, image: web, ports: [{name: dns, containerPort: 53, protocol: UDP, hostPort: 53}]}]
  initContainers: [{name: proxy, restartPolicy: Always, ports: [{name: admin, containerPort: 9000}]}]
---
{apiVersion: v1, kind: Namespace, metadata: {name: shop, labels: {team: a}}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: web, namespace: shop, labels: {role: web}}}
---
apiVersion: v1
kind: List
items: [{apiVersion: v1, kind: Namespace, metadata: {name: shop}}]
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop}
spec:
  type: LoadBalancer
  selector: {app: web}
  ports: [{name: dns, port: 53, protocol: UDP, targetPort: 5353, nodePort: 30053}]
  clusterIPs: [10.96.0.7]
  externalIPs: [192.0.2.9]
  ipFamilies: [IPv4]
  ipFamilyPolicy: SingleStack
  internalTrafficPolicy: Local
  externalTrafficPolicy: Local
  healthCheckNodePort: 30054
  sessionAffinity: ClientIP
  sessionAffinityConfig: {clientIP: {timeoutSeconds: 60}}
  allocateLoadBalancerNodePorts: false
  publishNotReadyAddresses: true
  loadBalancerClass: calico
  loadBalancerIP: 192.0.2.10
  loadBalancerSourceRanges: [192.0.2.0/24]
---
apiVersion: projectcalico.org/v3
kind: FelixConfiguration
metadata: {name: default}
spec:
  failsafeInboundHostPorts: [{protocol: udp, port: 68, net: 192.0.2.0/24}]
  failsafeOutboundHostPorts: []
  serviceLoopPrevention: Disabled
---
apiVersion: projectcalico.org/v3
kind: KubeControllersConfiguration
metadata: {name: default}
spec:
  controllers:
    node: {hostEndpoint: {autoCreate: Enabled, createDefaultHostEndpoint: Disabled}}
    loadBalancer: {assignIPs: RequestedServicesOnly}
---
{apiVersion: projectcalico.org/v3, kind: Node, metadata: {name: n1}, spec: {bgp: {asNumber: 64513}}}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: web, namespace: shop}
spec:
  targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: waypoint}]
  action: DENY
  rules:
  - from: [{source: {namespaces: [test], notPrincipals: [admin], ipBlocks: [192.0.2.0/24]}}]
    to: [{operation: {methods: [POST], paths: [/admin], notPorts: ["80"], hosts: [shop.example]}}]
    when: [{key: "request.headers[a]", values: [b]}]
---
{apiVersion: projectcalico.org/v3, kind: GlobalNetworkSet, metadata: {name: a, labels: {list: blocked}}, spec: {nets: [192.0.2.0/24]}}
---
{apiVersion: projectcalico.org/v3, kind: NetworkSet, metadata: {name: a, namespace: shop}, spec: {allowedEgressDomains: [a.example]}}
---
{apiVersion: projectcalico.org/v3, kind: Profile, metadata: {name: a}, spec: {labelsToApply: {a: b}, ingress: [{action: Allow}]}}
---
{apiVersion: projectcalico.org/v3, kind: IPReservation, metadata: {name: a}, spec: {reservedCIDRs: [10.244.0.0/30]}}
---
{apiVersion: projectcalico.org/v3, kind: IPAMConfiguration, metadata: {name: default}, spec: {strictAffinity: true}}
---
{apiVersion: projectcalico.org/v3, kind: StagedNetworkPolicy, metadata: {name: a, namespace: shop}, spec: {stagedAction: Delete}}
---
{apiVersion: projectcalico.org/v3, kind: StagedGlobalNetworkPolicy, metadata: {name: a}, spec: {selector: has(a), types: [Egress]}}
---
{apiVersion: projectcalico.org/v3, kind: StagedKubernetesNetworkPolicy, metadata: {name: a}, spec: {policyTypes: [Egress]}}
---
apiVersion: policy.networking.k8s.io/v1alpha1
kind: AdminNetworkPolicy
metadata: {name: a}
spec:
  priority: 1
  subject: {namespaces: {}}
  egress: [{action: Deny, to: [{networks: [192.0.2.0/24]}], ports: [{portNumber: {protocol: TCP, port: 25}}]}]
---
apiVersion: policy.networking.k8s.io/v1alpha1
kind: BaselineAdminNetworkPolicy
metadata: {name: default}
spec:
  subject: {pods: {namespaceSelector: {}, podSelector: {matchLabels: {app: web}}}}
  ingress: [{action: Deny, from: [{namespaces: {}}]}]
