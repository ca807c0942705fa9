//! Tests the parsing of Calico, cluster-wide and Istio policies and of related objects: accepted input, and errors with
//! their positions.

use tartan_model::Order;
use tartan_objects::calico::{RuleAction, StagedAction, warnings};
use tartan_objects::cluster_policy::{ClusterPeer, ClusterProtocol, ClusterTier};
use tartan_objects::istio::AuthorizationAction;
use tartan_objects::object::{Object, ObjectKind, PolicyObject, PolicyObjectKind, parse};
use tartan_objects::policy::{Direction, Ports};

/// Returns an object as YAML. The first key of its `spec` is on line 5.
fn text(kind: PolicyObjectKind, spec: &str) -> String {
    let (version, name) = (kind.api_version(), kind.kind());
    format!("apiVersion: {version}\nkind: {name}\nmetadata: {{name: p}}\nspec:\n{spec}\n")
}

fn read(kind: PolicyObjectKind, spec: &str) -> PolicyObject {
    match parse("p.yaml", &text(kind, spec)).unwrap_or_else(|error| panic!("{error}")).remove(0) {
        Object::Policy(object) => object,
        other => panic!("{other:?}"),
    }
}

#[track_caller]
fn assert_refused(kind: PolicyObjectKind, cases: &[(&str, &str)]) {
    for (spec, expected) in cases {
        let error = parse("p.yaml", &text(kind, spec)).expect_err(spec).to_string();
        assert!(error.starts_with(&format!("p.yaml:{expected}")), "{spec}\n{error}");
    }
}

#[test]
fn policy_errors_have_a_position() {
    assert_refused(
        PolicyObjectKind::GlobalNetworkPolicy,
        &[
            (
                "  selecter: all()",
                "5:3: unknown field `selecter`, expected one of `tier`, `order`, `selector`",
            ),
            ("  selector: has(a", "5:13: at character 6 of the selector: a closing parenthesis"),
            ("  selector: global()", "5:13: global() is allowed only in the namespaceSelector of a rule"),
            ("  preDNAT: true", "5:12: this key also affects forwarded traffic"),
            ("  preDNAT: true\n  types: [Egress]", "5:12: preDNAT applies only to ingress"),
            ("  preDNAT: true\n  doNotTrack: true", "5:12: set either doNotTrack or preDNAT, not both"),
            ("  stagedAction: Delete", "5:17: only staged policies have this key"),
        ],
    );
    assert_refused(
        PolicyObjectKind::CalicoNetworkPolicy,
        &[("  namespaceSelector: all()", "5:22: only global policies may have this key")],
    );
    let tier = [("  defaultAction: Allow", "5:18: a tier's default action must be Deny or Pass")];
    assert_refused(PolicyObjectKind::Tier, &tier);
    assert_refused(
        PolicyObjectKind::HostEndpoint,
        &[
            ("  node: n1", "5:9: no interface is selected"),
            ("  interfaceName: eth0", "5:3: missing field `node`"),
        ],
    );
}

#[test]
fn rule_errors_have_a_position() {
    let refused = |rule: &str, reason: &str| {
        let spec = format!("  ingress: [{{action: Deny}}, {{{rule}}}]");
        let expected = format!("5:12: ingress[1]: {reason}");
        assert_refused(PolicyObjectKind::Profile, &[(spec.as_str(), expected.as_str())]);
    };
    let ports = "ports and notPorts need the protocol TCP, UDP or SCTP";
    refused("action: Allow, destination: {ports: [80]}", ports);
    refused("action: Allow, protocol: ICMP, source: {notPorts: [web]}", ports);
    refused("action: Allow, protocol: TCP, icmp: {type: 8}", "icmp and notICMP need the protocol ICMP");
    refused("action: Allow, protocol: ICMP, notICMP: {code: 0}", "an ICMP code needs a type");
    refused("action: Deny, http: {methods: [GET]}", "http needs an ingress rule with the action Allow");
    for path in ["api", "/a b", "/a?b=c", "/#a"] {
        let rule = format!("action: Allow, http: {{paths: [{{prefix: '{path}'}}]}}");
        refused(&rule, "HTTP paths must begin with /");
    }
    refused(
        "action: Allow, destination: {services: {name: web}}",
        "services is allowed only in the source of",
    );
    refused(
        "action: Allow, source: {services: {name: web}, nets: [10.0.0.0/8]}",
        "services cannot be combined with",
    );
    refused("action: Allow, source: {selector: 'global()'}", "global() is allowed only in namespaceSelector");
    refused("action: Allow, source: {namespaceSelector: '!global()'}", "global() cannot be combined");
}

#[test]
fn istio_policy_errors_have_a_position() {
    assert_refused(
        PolicyObjectKind::AuthorizationPolicy,
        &[
            ("  action: Deny", "5:11: unknown variant `Deny`, expected one of `ALLOW`, `DENY`, `AUDIT`"),
            (
                "  selector: {matchLabels: {app: web}}\n  targetRefs: [{kind: Service, name: web}]",
                "5:13: set either selector or targetRefs, not both",
            ),
            ("  rules: [{}, {from: [{source: {}}]}]", "5:10: rules[1]: a source must not be empty"),
            ("  rules: [{to: [{operation: {}}]}]", "5:10: rules[0]: an operation must not be empty"),
            (
                "  rules: [{from: [{source: {serviceAccounts: [a], namespaces: [b]}}]}]",
                "5:10: rules[0]: serviceAccounts cannot be combined with principals or namespaces",
            ),
        ],
    );
}

#[test]
fn directions_follow_from_the_rules() {
    let types = |spec: &str| match read(PolicyObjectKind::GlobalNetworkPolicy, spec) {
        PolicyObject::GlobalNetworkPolicy(policy) => policy.spec.types,
        other => panic!("{other:?}"),
    };
    let (ingress, egress) = ("ingress: [{action: Allow}]", "egress: [{action: Allow}]");
    assert_eq!(types("  {}"), [Direction::Ingress]);
    assert_eq!(types(&format!("  {ingress}")), [Direction::Ingress]);
    assert_eq!(types(&format!("  {egress}")), [Direction::Egress]);
    assert_eq!(types(&format!("  {ingress}\n  {egress}")), [Direction::Ingress, Direction::Egress]);
    assert_eq!(types(&format!("  types: [Egress]\n  {ingress}")), [Direction::Egress]);
}

#[test]
fn host_endpoint_templates_cause_a_warning() {
    let configuration = PolicyObjectKind::KubeControllersConfiguration;
    let templates = |templates: &str| {
        let host_endpoint = format!("{{autoCreate: Enabled, templates: {templates}}}");
        let spec = format!("  controllers: {{node: {{hostEndpoint: {host_endpoint}}}}}");
        warnings(ObjectKind::Policy(configuration), &text(configuration, &spec)).len()
    };
    assert_eq!((templates("[]"), templates("[{generateName: lan}]")), (0, 1));
}

#[test]
fn cluster_policy_files_reject_unknown_peers_and_protocols() {
    let spec = |rule: &str| {
        format!("  tier: Admin\n  priority: 7\n  subject: {{namespaces: {{}}}}\n  ingress: [{{{rule}}}]")
    };
    let kind = PolicyObjectKind::ClusterNetworkPolicy;
    let peer = spec("action: Accept, from: [{nodes: {}}]");
    let ranges = spec("action: Accept, from: [{networks: [10.0.0.0/8]}]");
    let protocol = spec("action: Accept, from: [{namespaces: {}}], protocols: [{tcp: {}}]");
    let nobody = spec("action: Accept, from: []");
    assert_refused(
        kind,
        &[
            (nobody.as_str(), "8:12: ingress[0]: a rule needs at least one peer"),
            (
                peer.as_str(),
                "8:12: ingress[0]: a peer must have exactly one of namespaces, pods or (in egress rules)",
            ),
            (ranges.as_str(), "8:12: ingress[0]: a peer must have exactly one of"),
            (
                protocol.as_str(),
                "8:12: ingress[0]: protocols must not be empty, a protocol must be one of tcp, udp or sctp",
            ),
        ],
    );
    let rule = "action: Accept, from: [{pods: {podSelector: {}}}], \
                protocols: [{tcp: {destinationPort: {number: 80}}}]";
    let object = read(kind, &spec(rule));
    let PolicyObject::ClusterNetworkPolicy(policy) = object else { panic!() };
    let rule = &policy.spec.ingress[0];
    assert_eq!((policy.spec.tier, policy.spec.priority), (ClusterTier::Admin, 7));
    assert_eq!(rule.action, RuleAction::Allow);
    assert!(matches!(rule.peers[0], ClusterPeer::Subject(_)));
    assert!(matches!(&rule.protocols[0], ClusterProtocol::Port(port) if port.ports == Ports::Range(80, 80)));
}

const CLUSTER: &str = r#"
apiVersion: projectcalico.org/v3
kind: NetworkPolicy
metadata: {name: platform.web, namespace: shop, uid: 1-2-3, resourceVersion: "7"}
spec:
  tier: platform
  order: 100.5
  selector: app == 'web'
  serviceAccountSelector: has(team)
  types: [Ingress, Egress]
  performanceHints: [AssumeNeededOnEveryNode]
  ingress:
  - action: Log
    metadata: {annotations: {why: audit}}
  - action: Allow
    ipVersion: 4
    protocol: TCP
    source:
      nets: [192.0.2.1, 198.51.100.7/24]
      notNets: [198.51.100.8/32]
      namespaceSelector: global()
    destination: {ports: [80, "8000:8080", http], notPorts: [8001]}
  - action: Allow
    http: {methods: [GET], paths: [{exact: /a}, {prefix: /b}]}
    source:
      serviceAccounts: {names: [robot], selector: a == 'b'}
  egress:
  - {action: Pass, notProtocol: 47, destination: {services: {name: db, namespace: data}}}
  - {action: Deny, protocol: ICMP, icmp: {type: 8, code: 0}, notICMP: {type: 3}}
status: {conditions: []}
---
apiVersion: crd.projectcalico.org/v1
kind: GlobalNetworkPolicy
metadata: {name: hosts}
spec:
  namespaceSelector: has(a)
  preDNAT: true
  applyOnForward: true
  ingress: [{action: Deny, source: {notSelector: trusted == 'true'}}]
---
apiVersion: projectcalico.org/v3
kind: StagedNetworkPolicy
metadata: {name: old}
spec: {stagedAction: Delete}
---
apiVersion: projectcalico.org/v3
kind: StagedGlobalNetworkPolicy
metadata: {name: all}
spec: {egress: [{action: Allow}]}
---
apiVersion: projectcalico.org/v3
kind: StagedKubernetesNetworkPolicy
metadata: {name: web, namespace: shop}
spec:
  stagedAction: Ignore
  podSelector: {matchLabels: {app: web}}
  ingress: [{from: [{podSelector: {}}], ports: [{port: 80}]}]
---
apiVersion: projectcalico.org/v3
kind: Tier
metadata: {name: platform}
spec: {order: 200, defaultAction: Pass}
---
apiVersion: projectcalico.org/v3
kind: NetworkSet
metadata: {name: partners, namespace: shop, labels: {role: partner}}
spec: {nets: [203.0.113.0/24, "2001:db8::1"]}
---
apiVersion: projectcalico.org/v3
kind: GlobalNetworkSet
metadata: {name: blocked, labels: {blocked: "true"}}
spec:
---
apiVersion: projectcalico.org/v3
kind: HostEndpoint
metadata: {name: n1-eth0, labels: {role: node}}
spec:
  node: n1
  interfaceName: eth0
  expectedIPs: [192.0.2.11, "2001:db8::11"]
  profiles: [projectcalico-default-allow]
  ports: [{name: ssh, protocol: TCP, port: 22}]
---
apiVersion: projectcalico.org/v3
kind: Profile
metadata: {name: fleet}
spec: {labelsToApply: {fleet: "1"}, ingress: [{action: Allow}]}
---
apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: base}
spec:
  tier: Baseline
  priority: 10
  subject: {pods: {namespaceSelector: {}, podSelector: {matchLabels: {app: web}}}}
  ingress:
  - {name: from-all, action: Accept, from: [{namespaces: {}}], protocols: [{destinationNamedPort: http}]}
  egress:
  - action: Deny
    to: [{networks: [10.0.0.0/8, "fd00::/8"]}]
    protocols: [{udp: {destinationPort: {range: {start: 1, end: 1023}}}}]
---
apiVersion: policy.networking.k8s.io/v1alpha1
kind: AdminNetworkPolicy
metadata: {name: admin, uid: "1"}
spec:
  priority: 5
  subject: {namespaces: {}}
  ingress: [{action: Pass, from: [{namespaces: {}}], ports: [{namedPort: http}, {portNumber: {protocol: TCP, port: 80}}]}]
  egress: [{action: Allow, to: [{nodes: {}}], ports: [{portRange: {protocol: UDP, start: 1, end: 1023}}]}]
status: {conditions: []}
---
apiVersion: policy.networking.k8s.io/v1alpha1
kind: BaselineAdminNetworkPolicy
metadata: {name: default}
spec:
  subject: {pods: {namespaceSelector: {}, podSelector: {}}}
  egress: [{action: Deny, to: [{networks: [10.0.0.0/8]}]}]
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop}
spec:
  clusterIP: 10.96.0.7
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: http}, {port: 53, protocol: UDP}]
---
apiVersion: projectcalico.org/v3
kind: FelixConfiguration
metadata: {name: default}
spec:
  bpfEnabled: false
  failsafeInboundHostPorts: [{port: 22}, {protocol: udp, port: 68, net: 10.0.0.0/8}]
  failsafeOutboundHostPorts: []
---
apiVersion: projectcalico.org/v3
kind: KubeControllersConfiguration
metadata: {name: default}
spec:
  controllers: {node: {syncLabels: Enabled, hostEndpoint: {autoCreate: Enabled}}}
---
apiVersion: security.istio.io/v1beta1
kind: AuthorizationPolicy
metadata: {name: web, namespace: shop}
spec:
  selector: {matchLabels: {app: web}}
  action: DENY
  provider: {name: tartan}
  rules:
  - from:
    - source: {namespaces: ["*"], ipBlocks: [192.0.2.1], requestPrincipals: ["*"]}
    to:
    - operation: {methods: [GET], notPaths: ["/a/{**}"], ports: ["8080"]}
    when: [{key: "request.headers[x]", values: ["1"]}]
  - {}
"#;

#[test]
fn objects_exported_from_a_cluster_are_accepted() {
    let objects: Vec<PolicyObject> = parse("p.yaml", CLUSTER)
        .unwrap()
        .into_iter()
        .map(|object| match object {
            Object::Policy(object) => object,
            other => panic!("{other:?}"),
        })
        .collect();
    let kinds: Vec<PolicyObjectKind> = objects.iter().map(PolicyObject::kind).collect();
    assert_eq!(kinds, PolicyObjectKind::ALL);
    let names: Vec<String> = objects.iter().map(|object| object.name().to_string()).collect();
    assert_eq!(names[..3], ["shop/platform.web", "hosts", "default/old"]);
    let PolicyObject::CalicoNetworkPolicy(policy) = &objects[0] else { panic!() };
    assert_eq!((policy.spec.order, policy.spec.ingress.len()), (Order::from(100.5), 3));
    let rule = &policy.spec.ingress[1];
    let nets: Vec<String> = rule.source.nets.iter().map(ToString::to_string).collect();
    assert_eq!(nets, ["192.0.2.1/32", "198.51.100.0/24"]);
    let http = Ports::Named("http".into());
    assert_eq!(rule.destination.ports, [Ports::Range(80, 80), Ports::Range(8000, 8080), http]);
    let service = policy.spec.egress[0].destination.services.as_ref().unwrap();
    assert_eq!(service.to_string(), "data/db");
    let PolicyObject::StagedNetworkPolicy(staged) = &objects[2] else { panic!() };
    assert_eq!(staged.spec.staged_action, StagedAction::Delete);
    let PolicyObject::GlobalNetworkSet(set) = &objects[7] else { panic!() };
    assert!(set.spec.nets.is_empty() && set.metadata.labels.len() == 1);
    let PolicyObject::FelixConfiguration(felix) = &objects[14] else { panic!() };
    let failsafe = felix.spec.failsafe_inbound_host_ports.as_ref().unwrap();
    assert_eq!(failsafe.iter().map(|it| (it.protocol.0, it.port)).collect::<Vec<_>>(), [(6, 22), (17, 68)]);
    assert_eq!(felix.spec.failsafe_outbound_host_ports, Some(Vec::new()));
    let PolicyObject::KubeControllersConfiguration(controllers) = &objects[15] else { panic!() };
    assert!(controllers.spec.creates_host_endpoints);
    let PolicyObject::AuthorizationPolicy(policy) = &objects[16] else { panic!() };
    assert_eq!((policy.spec.action, policy.spec.rules.len()), (AuthorizationAction::Deny, 2));
}

#[test]
fn printed_objects_parse_to_themselves() {
    let bare = |objects: Vec<Object>| -> Vec<Object> {
        objects.into_iter().map(|object| object.from_source(None)).collect()
    };
    let objects = bare(parse("p.yaml", CLUSTER).unwrap());
    let yaml: Vec<String> = objects.iter().map(|object| serde_saphyr::to_string(object).unwrap()).collect();
    assert_eq!(bare(parse("p.yaml", &yaml.join("---\n")).unwrap()), objects);
    let wire = serde_json::to_string(&objects).unwrap();
    assert_eq!(serde_json::from_str::<Vec<Object>>(&wire).unwrap(), objects);
    for object in objects {
        let Object::Policy(object) = object else { panic!() };
        let json = serde_json::to_vec(&object).unwrap();
        assert_eq!(PolicyObject::from_stored(object.kind(), &json).unwrap(), object);
    }
}
