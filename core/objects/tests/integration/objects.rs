//! Tests the parsing of ClusterNetwork: snapshots of each kind of error message, and round trips.

use insta::assert_snapshot;
use proptest::prelude::*;
use tartan_model::{Attachment, Encryption, Mtu, Path, Pool};
use tartan_objects::network::{
    ApiVersion, ClusterNetwork, EgressToNode, Fabric, Kind, Metadata, MtuChoice, Preset, Spec, StoreKind,
    Vxlan,
};
use tartan_objects::object::{MAX_OBJECTS, MAX_TEXT, Object, parse};

const HEAD: &str = "apiVersion: tartan.dev/v1alpha1\nkind: ClusterNetwork\nmetadata: {name: default}\n";

/// Returns the error message for invalid input.
fn refused(text: &str) -> String {
    parse("net.yaml", text).expect_err("a mistake").to_string()
}

/// Returns the error message for an invalid `spec`, whose first key is on line 5.
fn refused_spec(spec: &str) -> String {
    refused(&format!("{HEAD}spec:\n{spec}\n"))
}

#[test]
fn unknown_and_duplicate_keys_are_rejected() {
    assert_snapshot!(refused_spec("  pool: []"), @"net.yaml:5:3: unknown field `pool`, expected one of `preset`, `pools`, `fabric`, `paths`, `attachment`, `vxlan`, `bgp`, `masquerade`, `masqueradeExempt`, `mtu`, `policy`, `egressToNode`, `encryption`, `authentication`, `wireguardFallback`, `serviceMesh`, `fastPath`, `flowLog`, `nodeSourceAddress`, `services`, `serviceRanges`, `trustedResolvers`, `lookupGraceSeconds`, `lookupRenewal`, `announceOnAllInterfaces`, `dockerUserRules`, `ignorePodCIDRs`, `missingPolicyTypes`");
    assert_snapshot!(refused_spec("  vxlan: {vni: 1, prot: 8472}"), @"net.yaml:5:19: unknown field `prot`, expected one of `vni`, `port`, `driver`");
    assert_snapshot!(refused_spec("  preset: flannel\n  preset: flannel"), @"net.yaml:6:3: duplicate mapping key: preset");
}

#[test]
fn values_of_the_wrong_type_are_rejected() {
    assert_snapshot!(refused_spec("  vxlan: 7"), @"net.yaml:5:10: expected `key: value`");
    assert_snapshot!(refused_spec("  pools: 10.244.0.0/16"), @"net.yaml:5:10: expected a list");
    assert_snapshot!(refused_spec("  preset: [flannel]"), @"net.yaml:5:11: expected a string");
    assert_snapshot!(refused_spec("  policy: maybe"), @"net.yaml:5:11: expected true or false");
    assert_snapshot!(refused_spec("  mtu: big"), @"net.yaml:5:8: expected `auto` or a number of bytes");
    assert_snapshot!(refused_spec("  attachment: magic"), @"net.yaml:5:15: unknown variant `magic`, expected `routed` or `bridge`");
}

#[test]
fn numbers_out_of_range_are_rejected() {
    assert_snapshot!(refused_spec("  mtu: 99999"), @"net.yaml:5:8: 99999 is not an MTU: expected 576 to 65535 bytes, and at least 1280 where IPv6 is used");
    assert_snapshot!(refused_spec("  vxlan: {vni: 0}"), @"net.yaml:5:16: 0 is not a VXLAN network identifier: expected 1 to 16777215 (RFC 7348)");
    assert_snapshot!(refused_spec("  vxlan: {port: 0}"), @"net.yaml:5:11: expected a number from 1 to 65535");
    assert_snapshot!(refused_spec("  vxlan: {port: 70000}"), @"net.yaml:5:17: expected a number from 0 to 65535");
    let asn = refused_spec("  preset: calico\n  bgp: {asNumber: 0}");
    assert!(asn.starts_with("net.yaml:6:") && asn.ends_with("from 1 to 4294967295"), "{asn}");
    assert_snapshot!(refused_spec("  mtu: 1000\n  pools:\n  - {cidr: \"fd00::/56\"}"), @"net.yaml:1: spec.mtu: 1000 bytes are too few for IPv6, which needs 1280 (RFC 8200); raise it or drop the IPv6 pool");
}

#[test]
fn invalid_pools_are_rejected() {
    assert_snapshot!(refused_spec("  pools:\n  - {cidr: ten}"), @r#"net.yaml:6:12: "ten" is not an address range: write ADDRESS/LENGTH, as in 10.244.0.0/16 or fd00:10:244::/56"#);
    assert_snapshot!(refused_spec("  pools:\n  - {cidr: 10.244.1.0/16}"), @"net.yaml:6:12: 10.244.1.0/16 has host bits set: write 10.244.0.0/16");
    assert_snapshot!(refused_spec("  pools:\n  - {cidr: 10.244.0.0/29}"), @"net.yaml:6:5: pool 10.244.0.0/29 is too small: it has 8 addresses, a pool needs at least 16");
    assert_snapshot!(refused_spec("  pools:\n  - {cidr: 10.244.0.0/16, blockSize: 8}"), @"net.yaml:6:5: block size 8 does not fit pool 10.244.0.0/16: use a prefix length from 16 to 30");
    assert_snapshot!(refused_spec("  pools:\n  - {cidr: 10.244.0.0/16, blockSize: 300}"), @"net.yaml:6:38: expected a number from 0 to 255");
    assert_snapshot!(refused_spec("  pools:\n  - {blockSize: 24}"), @"net.yaml:6:5: missing field `cidr`");
    let many = vec!["10.0.0.0/8"; 65].join(", ");
    assert_snapshot!(refused_spec(&format!("  masqueradeExempt: [{many}]")), @"net.yaml:1: spec.masqueradeExempt: 65 ranges; expected at most 64");
    assert_snapshot!(refused_spec("  pools: []"), @"net.yaml:1: spec.pools: 0 pools; expected at least one and at most 64");
    assert_snapshot!(refused_spec("  pools:\n  - {cidr: 10.0.0.0/8}\n  - {cidr: 10.244.0.0/16}"), @"net.yaml:1: spec.pools: 10.0.0.0/8 and 10.244.0.0/16 overlap; use separate ranges");
}

#[test]
fn unsupported_values_are_rejected() {
    assert_snapshot!(refused_spec("  preset: cilium"), @"net.yaml:5:11: preset cilium is not supported; use flannel, canal, calico or weave");
    assert_snapshot!(refused_spec("  fabric: routed"), @"net.yaml:5:11: fabric routed is not supported; use overlay or bgp");
    assert_snapshot!(refused_spec("  paths: [vxlan, ipip]"), @"net.yaml:5:18: path ipip is not supported; use direct, vxlan, wireguard, sleeve or relay");
    assert_snapshot!(refused_spec("  paths: []"), @"net.yaml:1: spec.paths: the list is empty; add at least one path");
    assert_snapshot!(refused_spec("  encryption: always"), @"net.yaml:5:15: encryption always is not supported; use off, preferred or required");
}

#[test]
fn invalid_kinds_versions_and_names_are_rejected() {
    assert_snapshot!(refused("kind: Deployment\napiVersion: apps/v1\n"), @r#"net.yaml:1:1: kind "Deployment" is not known; this release supports ClusterNetwork, NetworkPolicy, Namespace, Pod, ServiceAccount, BGPConfiguration, BGPPeer, BGPFilter, Node, IPPool, IPReservation, IPAMConfiguration, EgressGateway, NetworkPolicy.projectcalico.org, GlobalNetworkPolicy, StagedNetworkPolicy, StagedGlobalNetworkPolicy, StagedKubernetesNetworkPolicy, Tier, NetworkSet, GlobalNetworkSet, HostEndpoint, Profile, ClusterNetworkPolicy, AdminNetworkPolicy, BaselineAdminNetworkPolicy, Service, FelixConfiguration, KubeControllersConfiguration, AuthorizationPolicy"#);
    assert_snapshot!(refused("kind: clusternetwork\n"), @r#"net.yaml:1:1: kind "clusternetwork" is not known; this release supports ClusterNetwork, NetworkPolicy, Namespace, Pod, ServiceAccount, BGPConfiguration, BGPPeer, BGPFilter, Node, IPPool, IPReservation, IPAMConfiguration, EgressGateway, NetworkPolicy.projectcalico.org, GlobalNetworkPolicy, StagedNetworkPolicy, StagedGlobalNetworkPolicy, StagedKubernetesNetworkPolicy, Tier, NetworkSet, GlobalNetworkSet, HostEndpoint, Profile, ClusterNetworkPolicy, AdminNetworkPolicy, BaselineAdminNetworkPolicy, Service, FelixConfiguration, KubeControllersConfiguration, AuthorizationPolicy"#);
    assert_snapshot!(refused("apiVersion: v1\n"), @"net.yaml:1:1: missing field `kind`");
    assert_snapshot!(refused(&HEAD.replace("tartan.dev/v1alpha1", "v2")), @r#"net.yaml:1:1: apiVersion "v2" is not supported for ClusterNetwork; write tartan.dev/v1alpha1"#);
    assert_snapshot!(refused(&HEAD.replace("default", "Default")), @r#"net.yaml:3:18: "Default" is not a valid name: use at most 63 lower-case letters, digits and '-', beginning and ending with a letter or digit"#);
    assert_snapshot!(refused(&HEAD.replace("name: default", "")), @"net.yaml:3:11: missing field `name`");
}

#[test]
fn error_lines_count_from_the_start_of_the_file() {
    let text = format!("# Two networks.\n---\n{HEAD}---\n# The second.\n{HEAD}spec:\n  mtu: big\n");
    assert_snapshot!(refused(&text), @"net.yaml:12:8: expected `auto` or a number of bytes");
    let text = format!("---\n{HEAD}---\n\n# The second.\n{HEAD}spec: {{paths: []}}\n");
    assert_snapshot!(refused(&text), @"net.yaml:8: spec.paths: the list is empty; add at least one path");
    assert_snapshot!(refused("--- {kind: X}\n--- {kind: Y}\n"), @"net.yaml:2:5: another object begins here; add a `---` line before it");
}

#[test]
fn input_without_an_object_is_rejected() {
    assert_snapshot!(refused(""), @"net.yaml: no object found; expected one with apiVersion, kind and metadata");
    assert_snapshot!(refused("# nothing\n---\n\n"), @"net.yaml: no object found; expected one with apiVersion, kind and metadata");
    assert_snapshot!(refused("just words"), @"net.yaml:1:1: expected `key: value`");
    assert_snapshot!(refused("{["), @"net.yaml:1:2: unclosed bracket '['");
    assert_snapshot!(refused("\0\u{1}binary"), @r"net.yaml:1:1: unexpected character: `\u{0}'");
    assert_snapshot!(refused("kind: ClusterNetwork\n  x: 1\n"), @"net.yaml:2:4: mapping values are not allowed in this context");
    for (spec, line) in [("  preset: canal\n\tpolicy: true", 5), ("  bgp:\n\tasNumber: 1", 6)] {
        let tab = refused_spec(spec);
        assert!(tab.starts_with(&format!("net.yaml:{line}:")) && tab.ends_with("; use spaces"), "{tab}");
    }
}

#[test]
fn oversized_input_is_rejected() {
    assert_snapshot!(refused(&format!("{HEAD}{}", "#".repeat(MAX_TEXT))), @"net.yaml: the input is longer than 1 MiB");
    assert_snapshot!(refused(&"---\nkind: X\n".repeat(MAX_OBJECTS + 1)), @"net.yaml: the input has more than 10000 objects");
    assert_snapshot!(refused(&format!("kind: X\na: {}", "[".repeat(100_000))), @"net.yaml:2:259: input too large: it is nested too deeply");
    let tenfold = |key: char, of: &str| format!("{key}: &{key} [{}]\n", format!("{of},").repeat(10));
    let bomb = tenfold('a', "x")
        + &('b'..'k').zip('a'..).map(|(key, of)| tenfold(key, &format!("*{of}"))).collect::<String>();
    assert_snapshot!(refused(&format!("{bomb}kind: X\n")), @"net.yaml:6:29: input too large: too many YAML aliases, or nested too deeply");
}

#[test]
fn a_complete_network_parses_and_serializes() {
    let text = r#"
apiVersion: tartan.dev/v1alpha1
kind: ClusterNetwork
metadata: {name: default}
spec:
  preset: flannel          # everything below is optional and overrides the preset
  pools:
  - {cidr: 10.244.0.0/16, blockSize: 24}
  - {cidr: "fd00:10:244::/56", blockSize: 64}
  fabric: overlay
  paths: [vxlan]           # allowed, best first
  attachment: routed       # or bridge
  vxlan: {vni: 1, port: 8472}
  masquerade: false
  masqueradeExempt: [192.0.2.0/24]
  mtu: auto
  policy: false
  egressToNode: policy
  encryption: "off"
  serviceMesh: false
"#;
    let objects = parse("net.yaml", text).unwrap();
    let [Object::ClusterNetwork(network)] = objects.as_slice() else { panic!("one network: {objects:?}") };
    assert_eq!(
        *network,
        ClusterNetwork {
            spec: Spec {
                preset: Some(Preset::Flannel),
                pools: Some(pools()),
                fabric: Some(Fabric::Overlay),
                paths: Some(vec![Path::Vxlan]),
                attachment: Some(Attachment::Routed),
                vxlan: Some(Vxlan::default()),
                bgp: None,
                masquerade: Some(false),
                masquerade_exempt: Some(vec!["192.0.2.0/24".parse().unwrap()]),
                mtu: Some(MtuChoice::Auto),
                policy: Some(false),
                egress_to_node: Some(EgressToNode::Policy),
                encryption: Some(Encryption::Off),
                service_mesh: Some(false),
                fast_path: None,
                flow_log: None,
                node_source_address: None,
                missing_policy_types: None,
                services: None,
                service_ranges: None,
                trusted_resolvers: None,
                lookup_grace_seconds: None,
                lookup_renewal: None,
                announce_on_all_interfaces: None,
                docker_user_rules: None,
                ignore_pod_cidrs: None,
                authentication: None,
                wireguard_fallback: None,
            },
            ..cluster_network("default")
        }
    );
    assert_snapshot!(serde_json::to_string(&objects).unwrap(), @r#"[{"apiVersion":"tartan.dev/v1alpha1","kind":"ClusterNetwork","metadata":{"name":"default"},"spec":{"preset":"flannel","pools":[{"cidr":"10.244.0.0/16","blockSize":24},{"cidr":"fd00:10:244::/56","blockSize":64}],"fabric":"overlay","paths":["vxlan"],"attachment":"routed","vxlan":{"vni":1,"port":8472},"masquerade":false,"masqueradeExempt":["192.0.2.0/24"],"mtu":"auto","policy":false,"egressToNode":"policy","encryption":"off","serviceMesh":false}}]"#);
}

#[test]
fn an_empty_spec_gets_the_defaults_of_the_preset() {
    let object = cluster_network("default");
    assert_eq!(parse("net.yaml", HEAD).unwrap(), [Object::ClusterNetwork(object.clone())]);
    let network = object.resolve().unwrap();
    assert_eq!(network.pools, [Pool::new("10.244.0.0/16".parse().unwrap(), Some(24)).unwrap()]);
    assert_eq!((network.attachment, network.mtu), (Attachment::Bridge, MtuChoice::Auto));
    assert_eq!((network.paths, network.vxlan), (vec![Path::Vxlan], Vxlan::default()));
    assert_eq!((network.masquerade, network.masquerade_exempt), (true, Vec::new()));
    assert!(!network.policy);
}

#[test]
fn canal_defaults_to_routed_pods_and_policy() {
    let resolved = |spec: &str| {
        let objects = parse("net.yaml", &format!("{HEAD}spec: {spec}")).unwrap();
        let [Object::ClusterNetwork(network)] = objects.as_slice() else {
            panic!("one network: {objects:?}")
        };
        let network = network.resolve().unwrap();
        (network.attachment, network.policy, network.paths)
    };
    let vxlan = || vec![Path::Vxlan];
    assert_eq!(resolved("{preset: canal}"), (Attachment::Routed, true, vxlan()));
    assert_eq!(resolved("{preset: canal, attachment: bridge}"), (Attachment::Bridge, true, vxlan()));
    assert_eq!(resolved("{preset: canal, policy: false}"), (Attachment::Routed, false, vxlan()));
    assert_eq!(resolved("{preset: flannel, policy: true}"), (Attachment::Bridge, true, vxlan()));
}

#[test]
fn a_service_mesh_needs_policy() {
    let read = |spec: &str| parse("net.yaml", &format!("{HEAD}spec: {spec}")).map(drop);
    assert_eq!(read("{preset: canal, serviceMesh: true}"), Ok(()));
    assert_eq!(read("{serviceMesh: false}"), Ok(()));
    assert_snapshot!(refused_spec("  serviceMesh: true"), @"net.yaml:1: spec.serviceMesh: this needs policy: true");
}

#[test]
fn calico_defaults_to_bgp_and_smaller_blocks() {
    let read = |spec: &str| {
        let objects = parse("net.yaml", &format!("{HEAD}spec: {spec}")).unwrap();
        let [Object::ClusterNetwork(network)] = objects.as_slice() else {
            panic!("one network: {objects:?}")
        };
        network.resolve().unwrap()
    };
    let network = read("{preset: calico}");
    assert_eq!((network.fabric, network.paths), (Fabric::Bgp, vec![Path::Direct]));
    assert_eq!((network.attachment, network.policy), (Attachment::Routed, true));
    assert_eq!(network.pools, [Pool::new("10.244.0.0/16".parse().unwrap(), Some(26)).unwrap()]);
    let bgp = network.bgp.unwrap();
    assert_eq!((bgp.as_number.get(), bgp.bfd), (64512, true));
    assert_eq!(read("{preset: calico, fabric: overlay}").bgp, None);
    let routers = "bgp: {peers: [{address: 192.0.2.254, asNumber: 65000}]}";
    let peers = read(&format!("{{fabric: bgp, {routers}}}")).bgp.unwrap().peers;
    assert_eq!((peers[0].as_number.get(), peers[0].max_prefixes, peers[0].bfd), (65000, 1000, false));
    assert_snapshot!(refused_spec(&format!("  {routers}")), @"net.yaml:1: spec.bgp: the fabric is not bgp; set fabric: bgp, or remove spec.bgp");
    let twice = "[{address: 192.0.2.254, asNumber: 1}, {address: 192.0.2.254, asNumber: 2}]";
    assert_snapshot!(refused_spec(&format!("  fabric: bgp\n  bgp: {{peers: {twice}}}")), @"net.yaml:1: spec.bgp.peers: 192.0.2.254 is listed twice; remove one");
}

#[test]
fn weave_is_one_encrypted_segment_with_policy() {
    let read = |spec: &str| {
        let objects = parse("net.yaml", &format!("{HEAD}spec: {spec}")).unwrap();
        let [Object::ClusterNetwork(network)] = objects.as_slice() else {
            panic!("one network: {objects:?}")
        };
        network.resolve().unwrap()
    };
    let network = read("{preset: weave}");
    assert!(network.is_segment() && network.policy);
    assert_eq!((network.attachment, network.encryption), (Attachment::Bridge, Encryption::Required));
    assert_eq!(network.paths, [Path::Vxlan, Path::Sleeve, Path::Relay]);
    assert_eq!(network.pools, [Pool::new("10.32.0.0/12".parse().unwrap(), Some(24)).unwrap()]);
    let routed = read("{preset: weave, attachment: routed, encryption: off}");
    assert!(!routed.is_segment() && routed.encryption == Encryption::Off);
    let datapath = "vxlan: {driver: openvswitch}";
    assert!(read(&format!("{{preset: weave, {datapath}}}")).is_segment());
    assert_snapshot!(refused_spec(&format!("  {datapath}")), @"net.yaml:1: spec.vxlan.driver: openvswitch needs a layer 2 network that spans all nodes; set preset: weave and attachment: bridge, or remove the driver");
}

#[test]
fn existing_pools_keep_their_block_size() {
    let read = |spec: &str| {
        let Object::ClusterNetwork(network) =
            parse("net.yaml", &format!("{HEAD}spec: {spec}")).unwrap().remove(0)
        else {
            panic!("{spec}")
        };
        network
    };
    let sizes = |network: &ClusterNetwork| {
        network.resolve().unwrap().pools.iter().map(Pool::block_size).collect::<Vec<_>>()
    };
    let applied = "{preset: calico, pools: [{cidr: 10.7.0.0/16}, {cidr: 'fd00:7::/56'}]}";
    assert_eq!(sizes(&read(applied)), [26, 122]);
    let (mut new, mut known) = (read(applied), read(applied));
    new.record_defaults(None, StoreKind::KeyValue);
    let stored = serde_json::to_string(&new).unwrap();
    assert!(stored.contains(r#"{"cidr":"10.7.0.0/16","blockSize":26}"#), "{stored}");
    known.record_defaults(
        Some(&read("{preset: calico, pools: [{cidr: 10.7.0.0/16, blockSize: 24}]}")),
        StoreKind::KeyValue,
    );
    assert_eq!(sizes(&known), [24, 122]);
}

/// The reference to the Secret has the same format as in Calico's BGPPeer.
#[test]
fn the_password_of_a_router_is_in_a_secret() {
    let spec = |name: &str| {
        let password = format!("{{secretKeyRef: {{name: {name}, key: r1}}}}");
        let router =
            format!("{{address: 192.0.2.254, asNumber: 65000, password: {password}, ttlSecurity: true}}");
        format!("  preset: calico\n  bgp: {{peers: [{router}]}}")
    };
    let objects = parse("net.yaml", &format!("{HEAD}spec:\n{}\n", spec("bgp"))).unwrap();
    let [Object::ClusterNetwork(network)] = objects.as_slice() else { panic!("one network: {objects:?}") };
    let router = network.resolve().unwrap().bgp.unwrap().peers.remove(0);
    let file = router.password.unwrap().secret_key_ref.path("/x".as_ref());
    assert_eq!((file, router.ttl_security), ("/x/bgp/r1".into(), true));
    let refused = refused_spec(&spec("../bgp"));
    assert!(refused.contains("\"../bgp\" is not a valid name"), "{refused}");
}

fn cluster_network(name: &str) -> ClusterNetwork {
    ClusterNetwork {
        api_version: ApiVersion::V1alpha1,
        kind: Kind::ClusterNetwork,
        metadata: Metadata { name: name.parse().unwrap() },
        spec: Spec::default(),
    }
}

fn pools() -> Vec<Pool> {
    [("10.244.0.0/16", 24), ("fd00:10:244::/56", 64)]
        .map(|(cidr, size)| Pool::new(cidr.parse().unwrap(), Some(size)).unwrap())
        .to_vec()
}

fn any_pools() -> impl Strategy<Value = Vec<Pool>> {
    let v4 = (0u8..=255, 20u8..=28, 0u8..=2)
        .prop_map(|(second, length, more)| (format!("10.{second}.0.0/{length}"), length + more));
    let v6 = (0u16.., 40u8..=120, 0u8..=6)
        .prop_map(|(third, length, more)| (format!("fd00:10:{third:x}::/{length}"), length + more));
    prop::collection::vec(prop_oneof![v4, v6], 1..5).prop_filter_map("they overlap", |written| {
        let pools: Option<Vec<Pool>> =
            written.iter().map(|(cidr, size)| Pool::new(cidr.parse().ok()?, Some(*size)).ok()).collect();
        let spec = Spec { pools: pools.clone(), ..Spec::default() };
        ClusterNetwork { spec, ..cluster_network("x") }.resolve().is_ok().then_some(pools?)
    })
}

fn any_spec() -> impl Strategy<Value = Spec> {
    let vxlan = (1u32..1 << 24, 1u16..).prop_map(|(vni, port)| Vxlan {
        vni: vni.try_into().unwrap(),
        port: port.try_into().unwrap(),
        ..Vxlan::default()
    });
    let mtu = prop_oneof![
        Just(MtuChoice::Auto),
        (1280u32..=65_535).prop_map(|bytes| MtuChoice::Bytes(Mtu::try_from(bytes).unwrap())),
    ];
    let words = (
        prop::option::of(prop_oneof![Just(Preset::Flannel), Just(Preset::Canal)]),
        prop::option::of(Just(Fabric::Overlay)),
        prop::option::of(prop::collection::vec(prop_oneof![Just(Path::Vxlan), Just(Path::Sleeve)], 1..3)),
        prop::option::of(prop_oneof![Just(Attachment::Routed), Just(Attachment::Bridge)]),
        prop::option::of(prop_oneof![
            Just(Encryption::Off),
            Just(Encryption::Preferred),
            Just(Encryption::Required),
        ]),
    );
    let rest = (
        prop::option::of(any_pools()),
        prop::option::of(vxlan),
        prop::option::of(mtu),
        prop::option::of(any::<bool>()),
        prop::option::of(any_pools().prop_map(|pools| pools.iter().map(Pool::cidr).collect())),
        prop::option::of(any::<bool>()),
    );
    (words, rest).prop_map(|(words, rest)| {
        let (preset, fabric, paths, attachment, encryption) = words;
        let (pools, vxlan, mtu, masquerade, masquerade_exempt, policy) = rest;
        Spec {
            preset,
            pools,
            fabric,
            paths,
            attachment,
            vxlan,
            bgp: None,
            masquerade,
            masquerade_exempt,
            mtu,
            policy,
            egress_to_node: policy
                .map(|is_on| if is_on { EgressToNode::Policy } else { EgressToNode::Allow }),
            encryption,
            service_mesh: policy.filter(|is_on| *is_on),
            fast_path: None,
            flow_log: None,
            node_source_address: None,
            missing_policy_types: None,
            services: None,
            service_ranges: None,
            trusted_resolvers: None,
            lookup_grace_seconds: None,
            lookup_renewal: None,
            announce_on_all_interfaces: None,
            docker_user_rules: None,
            ignore_pod_cidrs: None,
            authentication: None,
            wireguard_fallback: None,
        }
    })
}

proptest! {
    #[test]
    fn printed_objects_parse_to_themselves(specs in prop::collection::vec((any_spec(), "[a-z0-9]{1,63}"), 1..4)) {
        let objects: Vec<Object> = specs
            .into_iter()
            .map(|(spec, name)| Object::ClusterNetwork(ClusterNetwork { spec, ..cluster_network(&name) }))
            .collect();
        let json: Vec<String> = objects.iter().map(|object| serde_json::to_string_pretty(object).unwrap()).collect();
        prop_assert_eq!(&parse("net.json", &json.join("\n---\n")).unwrap(), &objects);
        let yaml: Vec<String> = objects.iter().map(|object| serde_saphyr::to_string(object).unwrap()).collect();
        prop_assert_eq!(&parse("net.yaml", &yaml.join("---\n")).unwrap(), &objects);
        let wire = serde_json::to_string(&objects).unwrap();
        prop_assert_eq!(serde_json::from_str::<Vec<Object>>(&wire).unwrap(), objects);
    }

    #[test]
    fn parse_never_panics(text in "(---\n|[a-z]{1,4}: |[-{}\\[\\]&*!|>'\"%@`,:#\n ]|.){0,60}") {
        if let Err(error) = parse("net.yaml", &text) {
            prop_assert!(error.to_string().starts_with("net.yaml:"));
        }
        let _ = parse("net.yaml", &format!("{HEAD}spec: {text}"));
    }
}
