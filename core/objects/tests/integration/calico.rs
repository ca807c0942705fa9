//! Tests the parsing of Calico's BGP and IPAM objects: accepted input, errors with their positions, and warnings.

use tartan_model::{Path, PoolAccess};
use tartan_objects::calico::{CommunityValue, IpPool, NextHopMode, warnings};
use tartan_objects::object::{Object, ObjectKind, parse};

/// Returns an object as YAML. The first key of its `spec` is on line 5.
fn text(kind: &str, name: &str, spec: &str) -> String {
    format!("apiVersion: projectcalico.org/v3\nkind: {kind}\nmetadata: {{name: {name}}}\nspec:\n{spec}\n")
}

#[track_caller]
fn assert_refused(kind: &str, name: &str, cases: &[(&str, &str)]) {
    for (spec, expected) in cases {
        let error = parse("c.yaml", &text(kind, name, spec)).expect_err(spec).to_string();
        assert!(error.starts_with(&format!("c.yaml:{expected}")), "{spec}\n{error}");
    }
}

#[test]
fn bgp_peer_errors_have_a_position() {
    assert_refused(
        "BGPPeer",
        "rack1",
        &[
            ("  peerIp: 192.0.2.1", "5:3: unknown field `peerIp`, expected one of "),
            ("  peerIP: router", "5:11: \"router\" is not an address"),
            ("  peerIP: 192.0.2.1:178\n  asNumber: 1", "5:11: port 178 is not supported"),
            ("  peerIP: 192.0.2.1", "5:11: asNumber is missing"),
            ("  asNumber: 0", "5:13: \"0\" is not an AS number"),
            ("  peerSelector: has(rr", "5:17: at character 7 of the selector: a closing parenthesis"),
            (
                "  peerSelector: all()\n  peerIP: 192.0.2.1",
                "5:17: set either peerIP or peerSelector, not both",
            ),
            ("  peerSelector: all()\n  asNumber: 1", "6:13: peers that are nodes use their own AS numbers"),
            ("  node: n1\n  nodeSelector: all()", "6:17: set either node or nodeSelector, not both"),
            ("  asNumber: 1", "3:18: no peer is specified"),
            ("  maxRestartTime: 120", "5:19: \"120\" is not a restart time"),
            ("  peerSelector: all()\n  ttlSecurity: 0", "6:16: write the number of links"),
            ("  peerSelector: all()\n  reachableBy: 192.0.2.9", "6:16: reachableBy needs a peerIP"),
            ("  peerSelector: all()\n  localASNumber: 1", "6:18: localASNumber is not supported"),
        ],
    );
}

#[test]
fn bgp_configuration_and_filter_errors_have_a_position() {
    assert_refused(
        "BGPConfiguration",
        "other",
        &[("  asNumber: 1", "3:18: the name \"other\" has no effect")],
    );
    assert_refused(
        "BGPConfiguration",
        "node.n1",
        &[("  asNumber: 1", "5:13: set the AS number of a single node in spec.bgp of its Node")],
    );
    let advertised = |community: &str| {
        format!("  prefixAdvertisements: [{{cidr: 10.0.0.0/8, communities: [{community}]}}]")
    };
    assert_refused(
        "BGPConfiguration",
        "default",
        &[
            (advertised("gold").as_str(), "5:25: \"gold\" is neither a community nor the name of one"),
            ("  serviceLoadBalancerAggregation: Sometimes", "5:35: unknown variant"),
        ],
    );
    let rule = |rule: &str| format!("  exportV4: [{{action: Accept}}, {{{rule}}}]");
    for (written, reason) in [
        ("action: Accept, cidr: 10.0.0.0/8", "cidr and matchOperator go together"),
        (
            "action: Accept, cidr: \"fd00::/8\", matchOperator: In",
            "cidr has the wrong address family for this list of rules",
        ),
        ("action: Accept, prefixLength: {min: 24}", "prefixLength needs a cidr"),
        (
            "action: Accept, cidr: 10.0.0.0/8, matchOperator: Equal, prefixLength: {min: 24}",
            "prefixLength needs the matchOperator In",
        ),
        ("action: Reject, interface: \"*.calico\"", "interface is not supported"),
        ("action: Reject, operations: [{setPriority: {value: 1}}]", "operations need the action Accept"),
        ("action: Accept, operations: [{setPriority: {value: 0}}]", "setPriority.value must be from 1"),
        ("action: Accept, communities: {values: [\"1:2\", \"1:3\"]}", "communities.values must have one"),
    ] {
        let (spec, expected) = (rule(written), format!("5:13: exportV4[1]: {reason}"));
        assert_refused("BGPFilter", "f", &[(spec.as_str(), expected.as_str())]);
    }
}

#[test]
fn pool_errors_have_a_position() {
    assert_refused(
        "IPPool",
        "pods",
        &[
            ("  natOutgoing: true", "3:18: the pool has no address range: set cidr"),
            ("  cidr: 10.7.0.1/16", "5:9: 10.7.0.1/16 has host bits set: write 10.7.0.0/16"),
            ("  cidr: 10.7.0.0/16\n  blockSize: 33", "6:14: block size 33 does not fit pool 10.7.0.0/16"),
            ("  cidr: 10.7.0.0/27", "5:9: block size 26 does not fit pool 10.7.0.0/27"),
            (
                "  cidr: 169.254.0.0/16",
                "5:9: pool 169.254.0.0/16 overlaps the link-local range 169.254.0.0/16",
            ),
            (
                "  cidr: 10.7.0.0/16\n  vxlanMode: Always\n  ipipMode: CrossSubnet",
                "7:13: set either vxlanMode or ipipMode, not both",
            ),
            ("  cidr: 10.7.0.0/16\n  nodeSelector: has(rr", "6:17: at character 7 of the selector"),
            ("  cidr: 10.7.0.0/16\n  namespaceSelector: has(rr", "6:22: at character 7 of the selector"),
        ],
    );
    assert_refused("IPReservation", "r", &[("  reservedCIDRs: [10.7.0.300]", "5:19: \"10.7.0.300\" is not")]);
    assert_refused("IPAMConfiguration", "other", &[("  {}", "3:18: the name \"other\" has no effect")]);
    let long = [("  ipCooldownSeconds: 1201", "5:22: expected at most 1200 seconds")];
    assert_refused("IPAMConfiguration", "default", &long);
}

fn pool(spec: &str) -> IpPool {
    let text = text("IPPool", "pods", spec);
    let Object::IpPool(pool) = parse("c.yaml", &text).unwrap().remove(0) else { panic!() };
    pool
}

#[test]
fn a_pool_has_calicos_defaults() {
    let block_size = |spec: &str| pool(spec).spec.pool().unwrap().block_size();
    assert_eq!(block_size("  cidr: 10.7.0.0/16"), 26);
    assert_eq!(block_size("  cidr: fd00:7::/64"), 122);
    let none = pool("  cidr: 10.7.0.0/16").spec;
    assert!(none.is_for_pods() && !none.nat_outgoing && none.paths().is_none());
    let paths = |mode: &str| pool(&format!("  cidr: 10.7.0.0/16\n  {mode}")).spec.paths();
    assert_eq!(paths("vxlanMode: Never"), Some(vec![Path::Direct]));
    assert_eq!(paths("vxlanMode: Always"), Some(vec![Path::Vxlan]));
    assert_eq!(paths("ipipMode: CrossSubnet\n  vxlanMode: Never"), Some(vec![Path::Direct, Path::Vxlan]));
}

#[test]
fn a_pool_can_be_restricted_to_some_pods() {
    let access = |spec: &str| {
        let spec = pool(&format!("  cidr: 10.7.0.0/16\n  {spec}")).spec;
        [true, false].map(|is_selected| spec.access(is_selected))
    };
    let (all, selected, asking) = (PoolAccess::All, PoolAccess::Selected, PoolAccess::Asking);
    assert_eq!(access("namespaceSelector: all()"), [all, asking]);
    assert_eq!(access("namespaceSelector: team == 'a'"), [selected, asking]);
    assert_eq!(access("assignmentMode: Manual"), [asking; 2]);
    assert_eq!(access("disabled: true"), [PoolAccess::Nobody; 2]);
}

#[test]
fn a_pool_real_or_tunnels_is_not_for_pods() {
    let spec = |uses: &str| pool(&format!("  cidr: 10.7.0.0/16\n  allowedUses: [{uses}]")).spec;
    assert!(spec("Workload, Tunnel").is_for_pods() && !spec("LoadBalancer").is_for_pods());
    let remarks = |rest: &str| {
        let text = text("IPPool", "pods", &format!("  cidr: 10.7.0.0/16\n  {rest}"));
        warnings(ObjectKind::IpPool, &text).into_iter().map(|remark| remark.message).collect::<Vec<_>>()
    };
    assert_eq!(remarks("allowedUses: [Workload, Tunnel]"), [""; 0]);
    assert_eq!(remarks("allowedUses: [LoadBalancer]"), [""; 0]);
    assert!(remarks("allowedUses: [Tunnel]")[0].starts_with("allowedUses works differently"));
    assert_eq!(
        remarks("ipipMode: Always"),
        [
            "ipipMode works differently: nodes use VXLAN instead, which needs UDP port 8472 (or spec.vxlan.port, if set) between them and 30 more bytes per packet"
        ]
    );
}

#[test]
fn keys_without_effect_cause_a_warning() {
    let spec =
        "  logSeverityScreen: Debug\n  listenPort: 179\n  bindMode: NodeIP\n  nodeToNodeMeshEnabled: true";
    let text = text("BGPConfiguration", "default", spec);
    assert!(parse("c.yaml", &text).is_ok());
    let remarks = warnings(ObjectKind::BgpConfiguration, &text);
    assert_eq!(remarks.len(), 1, "{remarks:?}");
    assert_eq!((remarks[0].line, remarks[0].column), (5, 22));
    assert_eq!(remarks[0].message, "logSeverityScreen has no effect: set `log` in tartand.toml");
    assert_eq!(warnings(ObjectKind::Pod, &text), []);
}

const CLUSTER: &str = r#"
apiVersion: projectcalico.org/v3
kind: BGPConfiguration
metadata:
  creationTimestamp: "2026-01-01T00:00:00Z"
  name: default
  resourceVersion: "12"
  uid: 1-2-3
spec:
  asNumber: 64513
  bindMode: NodeIP
  communities: [{name: gold, value: "64513:7"}]
  ignoredInterfaces: [eth9]
  listenPort: 179
  logSeverityScreen: Info
  nodeMeshPassword: {secretKeyRef: {name: bgp, key: mesh}}
  nodeToNodeMeshEnabled: false
  prefixAdvertisements:
  - {cidr: 10.0.0.0/8, communities: [gold, "64513:8:1"]}
  serviceClusterIPs: [{cidr: 10.96.0.0/12}]
  serviceLoadBalancerAggregation: Enabled
---
apiVersion: crd.projectcalico.org/v1
kind: BGPPeer
metadata: {name: rack1}
spec:
  asNumber: "65000"
  filters: [pods]
  keepOriginalNextHop: true
  maxRestartTime: 2m0s
  nextHopMode: Self
  nodeSelector: rack == 'r1' && !has(spare)
  password: {secretKeyRef: {name: bgp, key: r1}}
  peerIP: 192.0.2.1:179
  sourceAddress: UseNodeIP
  ttlSecurity: 1
---
apiVersion: projectcalico.org/v3
kind: BGPFilter
metadata: {name: pods}
spec:
  exportV4:
  - action: Accept
    asPathPrefix: [65000, 65001]
    cidr: 10.0.0.0/8
    communities: {values: ["64513:7"]}
    matchOperator: In
    operations:
    - addCommunity: {value: "64513:1:2"}
    - prependASPath: {prefix: [64513]}
    - setPriority: {value: 512}
    peerType: eBGP
    prefixLength: {min: 26, max: 32}
    source: RemotePeers
  - {action: Reject}
  importV6: []
---
apiVersion: projectcalico.org/v3
kind: Node
metadata:
  labels: {kubernetes.io/hostname: n1, rack: r1}
  name: n1
spec:
  addresses: [{address: 192.0.2.11, type: InternalIP}]
  bgp:
    asNumber: 64520
    ipv4Address: 192.0.2.11/24
    ipv4IPIPTunnelAddr: 10.7.0.1
    routeReflectorClusterID: 244.0.0.1
  orchRefs: [{nodeName: n1, orchestrator: k8s}]
status: {podCIDRs: ["10.7.0.0/24"]}
---
apiVersion: projectcalico.org/v3
kind: IPPool
metadata: {name: default-ipv4-ippool}
spec:
  allowedUses: [Workload, Tunnel]
  assignmentMode: Automatic
  blockSize: 26
  cidr: 10.7.0.0/16
  disableBGPExport: true
  ipipMode: Never
  natOutgoing: true
  nodeSelector: all()
  vxlanMode: CrossSubnet
status:
  conditions: [{type: Allocatable, status: "True", reason: OK}]
---
apiVersion: projectcalico.org/v3
kind: IPReservation
metadata: {name: routers}
spec:
  reservedCIDRs:
  - 10.7.0.9
  - 10.7.1.0/24
  - cafe:f00d::/123
---
apiVersion: projectcalico.org/v3
kind: IPAMConfiguration
metadata: {name: default}
spec:
  autoAllocateBlocks: true
  ipCooldownSeconds: 60
  kubeVirtVMAddressPersistence: Enabled
  maxBlocksPerHost: 4
  strictAffinity: false
"#;

#[test]
fn objects_exported_from_a_cluster_are_accepted() {
    let objects = parse("c.yaml", CLUSTER).unwrap();
    let names: Vec<String> =
        objects.iter().map(|object| format!("{} {}", object.kind(), object.name())).collect();
    assert_eq!(
        names,
        [
            "BGPConfiguration default",
            "BGPPeer rack1",
            "BGPFilter pods",
            "Node n1",
            "IPPool default-ipv4-ippool",
            "IPReservation routers",
            "IPAMConfiguration default",
        ]
    );
    let Object::BgpConfiguration(configuration) = &objects[0] else { panic!() };
    let (inside, outside) = ("10.7.1.0/26".parse().unwrap(), "192.0.2.0/24".parse().unwrap());
    let communities: Vec<CommunityValue> = configuration.spec.communities_of(&inside).collect();
    assert_eq!(communities, [CommunityValue::Plain(64513, 7), CommunityValue::Large(64513, 8, 1)]);
    assert_eq!(configuration.spec.communities_of(&outside).count(), 0);
    let Object::BgpPeer(peer) = &objects[1] else { panic!() };
    assert_eq!(peer.spec.as_number.unwrap().get(), 65000);
    assert_eq!(peer.spec.max_restart_time.unwrap().seconds(), 120);
    assert_eq!(peer.spec.next_hop_mode, Some(NextHopMode::Own));
    let Object::Node(node) = &objects[3] else { panic!() };
    assert_eq!((node.metadata.labels.len(), node.spec.bgp.as_number.unwrap().get()), (2, 64520));
    let Object::IpPool(pool) = &objects[4] else { panic!() };
    assert!(pool.spec.nat_outgoing && pool.spec.disable_bgp_export);
    let Object::IpReservation(reservation) = &objects[5] else { panic!() };
    let ranges: Vec<String> = reservation.spec.reserved_cidrs.iter().map(|it| it.0.to_string()).collect();
    assert_eq!(ranges, ["10.7.0.9/32", "10.7.1.0/24", "cafe:f00d::/123"]);
}

#[test]
fn printed_objects_parse_to_themselves() {
    let bare = |objects: Vec<Object>| -> Vec<Object> {
        objects.into_iter().map(|object| object.from_source(None)).collect()
    };
    let objects = bare(parse("c.yaml", CLUSTER).unwrap());
    let yaml: Vec<String> = objects.iter().map(|object| serde_saphyr::to_string(object).unwrap()).collect();
    assert_eq!(bare(parse("c.yaml", &yaml.join("---\n")).unwrap()), objects);
    let wire = serde_json::to_string(&objects).unwrap();
    assert_eq!(serde_json::from_str::<Vec<Object>>(&wire).unwrap(), objects);
}
