use serde_json::json;
use tartan_objects::object;

use super::*;

/// Converts objects that are given by kind, name and `spec`.
fn converted(objects: &[(&str, &str, &str)]) -> Result<(Vec<Value>, String), String> {
    let parse = |(kind, name, spec): &(&str, &str, &str)| {
        let metadata = format!("{{name: {name}, labels: {{own: {name}}}}}");
        let text = format!(
            "{{apiVersion: metallb.io/v1beta1, kind: {kind}, metadata: {metadata}, spec: {{{spec}}}}}"
        );
        object::from_yaml(&text).unwrap()
    };
    convert(objects.iter().map(parse).collect()).map(|(objects, report)| (objects, report.to_string()))
}

#[test]
fn a_range_becomes_pools_with_exactly_its_addresses() {
    let (objects, _) = converted(&[
        (
            "IPAddressPool",
            "lan",
            "addresses: [10.0.0.253 - 10.0.1.1, 'fd00::9/126'], autoAssign: false, avoidBuggyIPs: true",
        ),
        ("L2Advertisement", "a", "interfaces: [eth1.20], nodeSelectors: [{matchLabels: {edge: 'yes'}}]"),
    ])
    .unwrap();
    assert_eq!(objects[0]["spec"], json!({"reservedCIDRs": ["10.0.0.255", "10.0.1.0"]}));
    let ranges: Vec<&Value> = objects[1..].iter().map(|it| &it["spec"]["cidr"]).collect();
    assert_eq!(ranges, ["10.0.0.253/32", "10.0.0.254/31", "10.0.1.0/31", "fd00::8/126"]);
    let annotations = json!({"tartan.dev/pool-group": "lan", "tartan.dev/announce-on": "eth1.20", "tartan.dev/announce-from": "edge == 'yes'"});
    assert_eq!(objects[4]["metadata"], json!({"name": "lan.4", "annotations": annotations}));
    assert!(
        objects[4]["spec"]["assignmentMode"] == "Manual" && objects[4]["spec"]["disableBGPExport"] == true
    );
}

#[test]
fn a_peer_gets_only_its_advertised_pools() {
    let (objects, report) = converted(&[
        ("IPAddressPool", "public", "addresses: [198.51.100.0/24]"),
        ("IPAddressPool", "private", "addresses: [10.9.0.0/24], serviceAllocation: {priority: 5}"),
        ("Community", "names", "communities: [{name: wide, value: 'large:1:2:3'}]"),
        ("BGPAdvertisement", "a", "ipAddressPoolSelectors: [{matchLabels: {own: public}}], communities: [wide], localPref: 9"),
        ("BGPAdvertisement", "b", "peers: [other], aggregationLength: 32"),
        ("BGPPeer", "tor", "myASN: 65001, peerASN: 65000, peerAddress: 192.0.2.1, password: s3cret, holdTime: 9s, colour: red"),
    ])
    .unwrap();
    assert_eq!(objects[0]["metadata"]["annotations"]["tartan.dev/announce-on"], "none");
    assert_eq!(objects[2]["spec"], json!({"asNumber": 65_001}));
    let operations = json!([{"addCommunity": {"value": "1:2:3"}}]);
    let accept = json!({"action": "Accept", "cidr": "198.51.100.0/24", "matchOperator": "In", "operations": operations});
    assert_eq!(objects[3]["spec"]["exportV4"], json!([accept, {"action": "Reject"}]));
    assert_eq!(objects[4]["spec"]["filters"][0], objects[3]["metadata"]["name"]);
    for field in ["serviceAllocation.priority", "localPref", "holdTime", "colour", "password"] {
        assert!(report.contains(&format!("spec.{field}")), "{field}: {report}");
    }
    assert!(!report.contains("aggregationLength") && !format!("{report}{objects:?}").contains("s3cret"));
}

#[test]
fn each_prefix_length_keeps_its_own_communities() {
    let (objects, report) = converted(&[
        ("IPAddressPool", "public", "addresses: [198.51.100.0/24, '2001:db8::/120']"),
        ("BGPAdvertisement", "local", "communities: ['65535:65282']"),
        ("BGPAdvertisement", "wide", "aggregationLength: 24, aggregationLengthV6: 120"),
        ("BGPPeer", "tor", "myASN: 65001, peerASN: 65000, peerAddress: 192.0.2.1"),
    ])
    .unwrap();
    let filter = objects.iter().find(|object| object["kind"] == "BGPFilter").unwrap();
    for (key, range, host) in [("exportV4", "198.51.100.0/24", 32), ("exportV6", "2001:db8::/120", 128)] {
        let whole = json!({"action": "Accept", "cidr": range, "matchOperator": "In"});
        let mut single = whole.clone();
        single["prefixLength"] = json!({"min": host});
        single["operations"] = json!([{"addCommunity": {"value": "65535:65282"}}]);
        assert_eq!(filter["spec"][key], json!([single, whole, {"action": "Reject"}]));
    }
    assert!(report.contains("serviceLoadBalancerIPs"), "{report}");
}

#[test]
fn errors_name_the_field() {
    for (kind, spec, field) in [
        ("IPAddressPool", "addresses: [10.0.0.9-10.0.0.1]", "addresses"),
        ("IPAddressPool", "addresses: []", "addresses"),
        ("L2Advertisement", "ipAddressPools: [absent]", "ipAddressPools"),
        ("BGPAdvertisement", "communities: [absent]", "communities"),
        ("BGPPeer", "myASN: 1, peerASN: 2, peerAddress: router", "peerAddress"),
        ("BGPPeer", "myASN: 1, peerASN: 2, peerAddress: 192.0.2.1, vrf: red", "vrf"),
        ("BGPPeer", "myASN: 1, peerASN: 2, peerAddress: '2001:db8::1', localASN: 3", "localASN"),
    ] {
        let error = converted(&[(kind, "x", spec)]).unwrap_err();
        assert!(error.contains(&format!("{kind} x spec.{field}")), "{error}");
    }
}
