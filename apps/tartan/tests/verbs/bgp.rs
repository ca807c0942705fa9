//! Tests of `tartan bgp`, and of whether BIRD and FRR accept the configuration that it prints.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};
use tartan_objects::object::ObjectKind;
use tartan_testkit::lacks_program;

use crate::harness::{Agent, run};

const BIRD: &str = "/usr/sbin/bird";
const VTYSH: &str = "/usr/bin/vtysh";

#[test]
fn bgp_peers_as_a_table() {
    insta::assert_snapshot!(Agent::new().tartan(&["bgp", "peers"]).stdout, @r"
        NAME          ADDRESS       AS      STATE         BFD   RECEIVED   ACCEPTED   ADVERTISED   SINCE                  LAST ERROR           DISCARDED
        n2            192.0.2.2     64512   Established   Up    2          2          1            2026-11-23T23:00:00Z   -                    0
        192.0.2.254   192.0.2.254   65000   Active        -     0          0          0            -                      it does not answer   0
        ");
}

#[test]
fn bgp_routes_as_a_table() {
    let agent = Agent::new();
    insta::assert_snapshot!(agent.tartan(&["bgp", "routes", "198.51.100.0/24"]).stdout, @r#"
        PREFIX            NEXT HOP      PEER          AS PATH             COMMUNITIES   BEST   REASON
        198.51.100.0/24   192.0.2.254   192.0.2.254   65000,65010         65000:7       yes    -
        198.51.100.0/24   192.0.2.253   192.0.2.253   65001,65002,65010   -             no     longer AS path: 3 ASes, not 2
        "#);
    assert_eq!(agent.asked(), [json!({"bgp-routes": {"range": "198.51.100.0/24"}})]);
    assert_eq!(agent.tartan(&["bgp", "routes", "198.51.100.7/24"]).code, 2, "host bits are set");
    let refused = agent.tartan(&["bgp", "routes", "foo"]).stderr;
    assert!(refused.contains("write 198.51.100.0/24 or 198.51.100.7"), "{refused}");
}

#[test]
fn an_address_lists_the_routes_that_cover_it() {
    let agent = Agent::new();
    insta::assert_snapshot!(agent.tartan(&["bgp", "routes", "203.0.113.7"]).stdout, @r#"
        PREFIX           NEXT HOP      PEER          AS PATH   COMMUNITIES   BEST   REASON
        203.0.113.0/24   192.0.2.254   192.0.2.254   65000     -             no     rejected by an import filter
        "#);
}

#[test]
fn an_explanation_names_a_route_that_is_not_used() {
    let explained = |server: &str| Agent::new().tartan(&["explain", "web", server]).stdout;
    let text = explained("203.0.113.7:80");
    let hint = "\nroute 203.0.113.0/24 from bgp 192.0.2.254 is not used: rejected by an import filter\n";
    assert!(text.starts_with("allowed: ") && text.ends_with(hint), "{text}");
    for server in ["198.51.100.7:80", "192.0.2.7:80", "db:80"] {
        let text = explained(server);
        assert!(text.starts_with("allowed: ") && !text.contains("route"), "{text}");
    }
}

/// Returns a ClusterNetwork with two pools, in which all nodes peer with `routers`.
fn network(routers: &[Value]) -> (ObjectKind, Value) {
    let network = json!([{"apiVersion": "tartan.dev/v1alpha1", "kind": "ClusterNetwork", "metadata": {"name": "default"}, "spec": {
        "preset": "calico", "pools": [{"cidr": "10.244.0.0/16"}, {"cidr": "fd00:10:244::/56"}], "bgp": {"peers": routers},
    }}]);
    (ObjectKind::ClusterNetwork, network)
}

/// Returns the output of `tartan bgp config` for a router with two addresses. A BGPPeer names its IPv4 address, and the
/// ClusterNetwork names its IPv6 address.
fn config(software: &str) -> String {
    let password = json!({"secretKeyRef": {"name": "bgp", "key": "r1"}});
    let mut router = json!({"address": "fd00::fe", "asNumber": 65000, "ttlSecurity": true, "bfd": true});
    (router["password"], router["localRole"]) = (password, json!("customer"));
    let words = ["bgp", "config", "--for", software, "--router", "192.0.2.254", "--router", "fd00::fe"];
    let agent = Agent::with_objects(vec![network(&[router]), (ObjectKind::IpPool, json!([]))]);
    let ran = agent.tartan(&words);
    assert_eq!((ran.code, ran.stderr.as_str()), (0, ""));
    ran.stdout
}

/// Checks the syntax of a configuration with BIRD or FRR. The error holds the program's output.
fn check(software: &str, text: &str) -> Result<(), String> {
    let folder = tempfile::tempdir().unwrap();
    let (place, file) = (folder.path().to_str().unwrap(), folder.path().join("config"));
    fs::write(&file, text).unwrap();
    // `--vty_socket` points to the temporary directory, so that vtysh finds no daemon to connect to.
    let (program, options) = match software {
        "bird" => (BIRD, &["-p", "-c"][..]),
        _ => (VTYSH, &["-C", "--vty_socket", place, "-f"][..]),
    };
    let ran = run(Command::new(program).args(options).arg(&file), "");
    if ran.code == 0 { Ok(()) } else { Err(ran.stdout + &ran.stderr) }
}

#[test]
fn bird_accepts_the_generated_configuration() {
    let text = config("bird");
    insta::assert_snapshot!(text, @r#"
        # Sessions with the nodes of a Tartan cluster: append this to bird.conf.
        define tartan_ipv4 = [ 10.96.0.0/12+, 10.244.0.0/16+ ];
        define tartan_ipv6 = [ fd00:10:244::/56+ ];
        # BIRD allows only one protocol bfd: if you already have one, add this interface to it.
        protocol bfd { interface "*" { interval 200 ms; multiplier 3; }; }
        template bgp tartan_1 {
          local 192.0.2.254 as 65000; direct;
          error wait time 1, 3; connect retry time 3;
          ipv4 {
            import filter { if (65535, 0) ~ bgp_community then bgp_local_pref = 0; if net ~ tartan_ipv4 then accept; reject; };
            receive limit 10000 action restart;
            export where net !~ tartan_ipv4; next hop self;
          };
          ipv6 {
            import filter { if (65535, 0) ~ bgp_community then bgp_local_pref = 0; if net ~ tartan_ipv6 then accept; reject; };
            receive limit 10000 action restart;
            export where net !~ tartan_ipv6; next hop self;
          };
        }
        protocol bgp tartan_192_0_2_1 from tartan_1 { description "n1"; neighbor 192.0.2.1 as 64520; }
        template bgp tartan_2 {
          local fd00::fe as 65000; direct;
          error wait time 1, 3; connect retry time 3;
          # Nodes read the password from /etc/tartan/secrets/bgp/r1.
          password "PASSWORD";
          ttl security on;
          bfd graceful;
          local role provider;
          ipv4 {
            import filter { if (65535, 0) ~ bgp_community then bgp_local_pref = 0; if net ~ tartan_ipv4 then accept; reject; };
            receive limit 10000 action restart;
            export where net !~ tartan_ipv4; next hop self;
          };
          ipv6 {
            import filter { if (65535, 0) ~ bgp_community then bgp_local_pref = 0; if net ~ tartan_ipv6 then accept; reject; };
            receive limit 10000 action restart;
            export where net !~ tartan_ipv6; next hop self;
          };
        }
        protocol bgp tartan_fd00__1 from tartan_2 { description "n1"; neighbor fd00::1 as 64520; }
        "#);
    if lacks_program(BIRD) {
        return;
    }
    assert_eq!(check("bird", &text), Ok(()));
    assert!(
        check("bird", &text.replace("bfd graceful", "bfd gracefully")).is_err(),
        "the checker must parse the whole text"
    );
}

#[test]
fn frr_accepts_the_generated_configuration() {
    let text = config("frr");
    insta::assert_snapshot!(text, @r#"
        ! Sessions with the nodes of a Tartan cluster: append this to frr.conf.
        ip prefix-list tartan-ipv4-in seq 5 permit 10.96.0.0/12 le 32
        ip prefix-list tartan-ipv4-out seq 5 deny 10.96.0.0/12 le 32
        ip prefix-list tartan-ipv4-in seq 10 permit 10.244.0.0/16 le 32
        ip prefix-list tartan-ipv4-out seq 10 deny 10.244.0.0/16 le 32
        ip prefix-list tartan-ipv4-out seq 15 permit any
        ipv6 prefix-list tartan-ipv6-in seq 5 permit fd00:10:244::/56 le 128
        ipv6 prefix-list tartan-ipv6-out seq 5 deny fd00:10:244::/56 le 128
        ipv6 prefix-list tartan-ipv6-out seq 10 permit any
        bfd
         profile tartan
          transmit-interval 200
          receive-interval 200
         exit
        exit
        router bgp 65000
         neighbor tartan-1 peer-group
         neighbor tartan-1 remote-as 64520
         neighbor tartan-1 update-source 192.0.2.254
         neighbor tartan-1 timers connect 3
         neighbor 192.0.2.1 peer-group tartan-1
         neighbor 192.0.2.1 description n1
         ! Replace PASSWORD: nodes read it from /etc/tartan/secrets/bgp/r1.
         neighbor tartan-2 peer-group
         neighbor tartan-2 remote-as 64520
         neighbor tartan-2 update-source fd00::fe
         neighbor tartan-2 timers connect 3
         neighbor tartan-2 password PASSWORD
         neighbor tartan-2 ttl-security hops 1
         neighbor tartan-2 bfd profile tartan
         neighbor tartan-2 bfd check-control-plane-failure
         neighbor fd00::1 peer-group tartan-2
         neighbor fd00::1 description n1
         neighbor fd00::1 local-role provider
         address-family ipv4 unicast
          neighbor tartan-1 activate
          neighbor tartan-1 next-hop-self
          neighbor tartan-1 prefix-list tartan-ipv4-in in
          neighbor tartan-1 prefix-list tartan-ipv4-out out
          neighbor tartan-1 maximum-prefix 10000 restart 1
          neighbor tartan-2 activate
          neighbor tartan-2 next-hop-self
          neighbor tartan-2 prefix-list tartan-ipv4-in in
          neighbor tartan-2 prefix-list tartan-ipv4-out out
          neighbor tartan-2 maximum-prefix 10000 restart 1
         exit-address-family
         address-family ipv6 unicast
          neighbor tartan-1 activate
          neighbor tartan-1 next-hop-self
          neighbor tartan-1 prefix-list tartan-ipv6-in in
          neighbor tartan-1 prefix-list tartan-ipv6-out out
          neighbor tartan-1 maximum-prefix 10000 restart 1
          neighbor tartan-2 activate
          neighbor tartan-2 next-hop-self
          neighbor tartan-2 prefix-list tartan-ipv6-in in
          neighbor tartan-2 prefix-list tartan-ipv6-out out
          neighbor tartan-2 maximum-prefix 10000 restart 1
         exit-address-family
        exit
        "#);
    if lacks_program(VTYSH) {
        return;
    }
    assert_eq!(check("frr", &text), Ok(()));
    assert!(
        check("frr", &text.replace("ttl-security", "ttl-safety")).is_err(),
        "the checker must parse the whole text"
    );
}

#[test]
fn the_configuration_is_for_one_router() {
    let agent = Agent::with_objects(vec![network(&[json!({"address": "fd00::fe", "asNumber": 65001})])]);
    for (words, reason) in [
        (&[][..], "192.0.2.254 (AS 65000), fd00::fe (AS 65001)"),
        (&["--router", "192.0.2.9"][..], "nodes do not peer with this address"),
        (&["--router", "192.0.2.254", "--router", "fd00::fe"][..], "node n1 expects fd00::fe in AS 65001"),
    ] {
        let ran = agent.tartan(&[&["bgp", "config", "--for", "frr"], words].concat());
        assert_eq!(ran.code, 2, "{words:?}: {}", ran.stderr);
        assert!(ran.stderr.contains(reason), "{words:?}: {}", ran.stderr);
    }
    let ran = Agent::new().tartan(&["bgp", "config", "--for", "frr"]);
    assert!(ran.code == 2 && ran.stderr.contains("BGP is not enabled"), "{}", ran.stderr);
}

/// Returns the error that `tartan bgp config` prints when the only router is named by a BGPPeer with the spec `peer`.
fn refusal(routers: &[Value], peer: Value) -> String {
    let peer = json!([{"apiVersion": "projectcalico.org/v3", "kind": "BGPPeer", "metadata": {"name": "r9"}, "spec": peer}]);
    let agent = Agent::with_objects(vec![network(routers), (ObjectKind::BgpPeer, peer)]);
    let ran = agent.tartan(&["bgp", "config", "--for", "bird"]);
    assert_eq!((ran.code, ran.stdout.as_str()), (2, ""), "{}", ran.stderr);
    ran.stderr
}

#[test]
fn a_router_without_sessions_has_a_reason() {
    for (peer, reason) in [
        (
            json!({"peerIP": "192.0.2.254", "asNumber": 65000, "nodeSelector": "rack == 'r9'"}),
            "none matches `nodeSelector: rack == 'r9'` of BGPPeer r9",
        ),
        (
            json!({"peerIP": "192.0.2.254", "asNumber": 65000, "node": "n77"}),
            "none matches `node: n77` of BGPPeer r9",
        ),
    ] {
        let refusal = refusal(&[], peer);
        assert!(refusal.contains(reason), "{refusal}");
    }
}

#[test]
fn a_router_has_one_as_for_all_nodes() {
    let router = json!({"address": "192.0.2.254", "asNumber": 65000});
    let refusal = refusal(&[router], json!({"peerIP": "192.0.2.254", "asNumber": 65999, "node": "n1"}));
    for (node, asn) in [("node-2.example", 65000), ("n1", 65999)] {
        let expected = format!("node {node} expects 192.0.2.254 in AS {asn}");
        assert!(refusal.contains(&expected), "{refusal}");
    }
}

#[test]
fn network_bfd_setting_applies_if_a_bgp_peer_names_the_router_too() {
    let router = json!({"address": "192.0.2.254", "asNumber": 65000, "bfd": true});
    let agent = Agent::with_objects(vec![network(&[router])]);
    let text = agent.tartan(&["bgp", "config", "--for", "bird"]).stdout;
    // Once for the node that the BGPPeer selects, and once for the other node.
    assert_eq!(text.matches("bfd graceful;").count(), 2, "{text}");
}

#[test]
fn ip_pools_replace_the_network_pools_in_router_filters() {
    let agent = Agent::with_objects(vec![network(&[json!({"address": "192.0.2.254", "asNumber": 65000})])]);
    let text = agent.tartan(&["bgp", "config", "--for", "bird"]).stdout;
    let ranges = text.lines().find(|line| line.starts_with("define tartan_ipv4"));
    assert_eq!(ranges, Some("define tartan_ipv4 = [ 10.7.0.0/16+, 10.8.0.0/16+, 10.96.0.0/12+ ];"));
    assert!(!text.contains("tartan_ipv6"), "{text}");
}
