//! Integration tests that run the `tartan` binary as users and scripts do.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a panic is how a test fails")]

mod bgp;
mod calico;
mod called;
mod check;
mod guide;
mod harness;
mod ignored;
mod incomplete;
mod kubectl;
mod mesh;
mod objects;
mod policies;
mod setup;

use serde_json::{Value, json};
use tartan_api::rpc::FailureCode;

use harness::{Agent, network, tartan};

/// Runs a command against a mock agent, asserts that it succeeds, and returns its standard output.
fn shown(words: &[&str]) -> String {
    let ran = Agent::new().tartan(words);
    assert_eq!((ran.code, ran.stderr.as_str()), (0, ""), "{}", ran.stdout);
    ran.stdout
}

#[test]
fn status_as_text() {
    insta::assert_snapshot!(shown(&["status"]), @r#"
        node         n1 (0123456789abcdef0123456789abcdef)
        health       healthy
        warning      peer n3: no answer through vxlan
        agent        0.1.0, since 2026-11-23T22:59:32Z
        store        sqlite, connected
        fabric       overlay
        uplink       eth0, MTU 1500, 192.0.2.1/24
        networks     default: bridge, MTU 1450, blocks 10.244.1.0/24
                     blue: routed, MTU -, blocks -
        peers        1 of 2 up
        pods         2, guarded by BPF
        policies     0
        last error   the store did not answer
        "#);
}

#[test]
fn status_as_json() {
    insta::assert_snapshot!(shown(&["status", "-o", "json"]), @r#"
        {
          "node": "n1",
          "id": "0123456789abcdef0123456789abcdef",
          "version": "0.1.0",
          "healthy": true,
          "state": "healthy",
          "reasons": [],
          "warnings": [
            "peer n3: no answer through vxlan"
          ],
          "conditions": [],
          "store": {
            "kind": "sqlite",
            "connected": true
          },
          "fabric": "overlay",
          "uplink": {
            "interface": "eth0",
            "mtu": 1500,
            "addresses": [
              "192.0.2.1/24"
            ]
          },
          "peers": {
            "up": 1,
            "total": 2
          },
          "endpoints": 2,
          "guards": "programs",
          "policies": 0,
          "remote_endpoints": 0,
          "networks": [
            {
              "name": "default",
              "attachment": "bridge",
              "mtu": 1450,
              "blocks": [
                "10.244.1.0/24"
              ]
            },
            {
              "name": "blue",
              "attachment": "routed",
              "mtu": null,
              "blocks": []
            }
          ],
          "last_error": "the store\ndid not answer",
          "last_error_at": null,
          "since": "2026-11-23T22:59:32Z"
        }
        "#);
}

#[test]
fn status_of_an_unhealthy_node_exits_1() {
    let ran = Agent::unhealthy().tartan(&["status"]);
    assert_eq!((ran.code, ran.stderr.as_str()), (1, ""));
    let lines: Vec<&str> = ran.stdout.lines().skip(1).take(3).collect();
    insta::assert_snapshot!(lines.join("\n"), @r#"
        health       not healthy
                     2 rows are not in the kernel
                     the store is away
        "#);
    assert_eq!(Agent::unhealthy().tartan(&["status", "-o", "json"]).code, 1);
}

#[test]
fn nodes_as_a_table() {
    insta::assert_snapshot!(shown(&["nodes"]), @r"
        NAME             ALIVE   THIS   ADDRESSES                 SOURCE FOR PODS   BLOCKS          ID                                 STATE     REASON
        n1               yes     *      192.0.2.1/24,fd00::1/64   -                 10.244.1.0/24   0123456789abcdef0123456789abcdef   unknown   -
        node-2.example   no             192.0.2.2/24              -                 -               1123456789abcdef0123456789abcdef   unknown   -
        ");
}

#[test]
fn peers_as_a_table() {
    insta::assert_snapshot!(shown(&["peers"]), @r"
        NODE   ADDRESS     PATH    ENCRYPTED   HEALTH      MTU    RTT       SINCE                  BLOCKS                             REJECTED PATHS                    LOSS   PATH MTU   REASON
        n2     192.0.2.2   vxlan   -           reachable   1450   0.43 ms   2026-11-23T23:00:00Z   10.244.2.0/24,fd00:10:244:2::/64   -                                 -      -          -
        n3     -           -       -           -           -      -         -                      -                                  vxlan: its address is in a pool   -      -          -
        ");
}

#[test]
fn peers_as_json() {
    insta::assert_snapshot!(shown(&["peers", "-o", "json"]), @r#"
        [
          {
            "node": "n2",
            "address": "192.0.2.2",
            "path": "vxlan",
            "sealed": false,
            "cipher": null,
            "mtu": 1450,
            "rtt_ms": 0.4321,
            "health": "works",
            "reason": null,
            "since": "2026-11-23T23:00:00Z",
            "blocked": [],
            "loss": null,
            "path_mtu": null,
            "blocks": [
              "10.244.2.0/24",
              "fd00:10:244:2::/64"
            ]
          },
          {
            "node": "n3",
            "address": null,
            "path": null,
            "sealed": false,
            "cipher": null,
            "mtu": null,
            "rtt_ms": null,
            "health": "unknown",
            "reason": null,
            "since": null,
            "blocked": [
              {
                "path": "vxlan",
                "reason": "its address is in a pool",
                "code": "PeerAddressInPool"
              }
            ],
            "loss": null,
            "path_mtu": null,
            "blocks": []
          }
        ]
        "#);
}

#[test]
fn endpoints_as_a_table() {
    insta::assert_snapshot!(shown(&["endpoints"]), @r"
        POD          NETWORK   ADDRESSES                     PORTS          READY   DENIED   ATTACHMENT   LINK             MAC                 CONTAINER      INTERFACE   LABELS
        default/p1   default   10.244.1.2,fd00:10:244:1::2   8080->80/tcp   yes     ipv4:3   bridge       tt0123456789ab   02:00:00:00:00:02   c0ffee00c0ff   eth0        -
        ");
}

#[test]
fn denied_as_a_table() {
    insta::assert_snapshot!(shown(&["denied"]), @r#"
        POD          LINK             REASON   PACKETS   BYTES
        default/p1   tt0123456789ab   ipv4     3         252
        -            eth0             tunnel   1         120

        FROM                      TO                     PORT              DIRECTION   POLICY                                  PACKETS   BYTES   LAST
        default/p1 (10.244.1.2)   shop/db (10.244.1.3)   tcp 5432          ingress     NetworkPolicy shop/closed, by default   5         300     2026-01-02T03:04:06Z
        node n2 (fd00::2)         2001:db8::7            icmpv6 type 128   egress      no longer denied                        1         104     2026-01-02T03:04:05Z
        "#);
}

#[test]
fn ipam_as_a_table() {
    insta::assert_snapshot!(shown(&["ipam"]), @r#"
        NETWORK   POOL            BLOCK           NODE   USED   CAPACITY
        default   10.244.0.0/16   10.244.1.0/24   n1     2      253
        default   10.244.0.0/16   10.244.2.0/24   n2     -      253
        "#);
}

#[test]
fn routes_as_a_table() {
    insta::assert_snapshot!(shown(&["routes"]), @r#"
        DESTINATION     VIA                                 DEV         FOR                                            INSTALLED
        10.244.2.0/24   10.244.2.0                          tartan.1    peer n2                                        yes
        10.244.1.0/24   -                                   -           block                                          no
        10.9.0.0/16     192.0.2.8,198.51.100.8 (weight 3)   eth0,eth1   learned from bgp 192.0.2.8, bgp 198.51.100.8   yes
        "#);
}

#[test]
fn objects_as_a_table_and_as_yaml() {
    insta::assert_snapshot!(shown(&["get", "clusternetworks"]), @r"
        NAME      POOLS           PATHS   ATTACHMENT   VNI   MTU    PRESET    POLICY   ENCRYPTION
        default   10.244.0.0/16   vxlan   bridge       1     auto   flannel   yes      off
        blue      10.244.0.0/16   vxlan   bridge       1     auto   flannel   yes      off
        ");
    insta::assert_snapshot!(shown(&["get", "ClusterNetwork", "-o", "yaml"]), @r#"
        apiVersion: tartan.dev/v1alpha1
        kind: ClusterNetwork
        metadata:
          name: default
        spec:
          pools:
          - cidr: 10.244.0.0/16
            blockSize: 24
          masquerade: false
          encryption: "off"
        ---
        apiVersion: tartan.dev/v1alpha1
        kind: ClusterNetwork
        metadata:
          name: blue
        spec:
          pools:
          - cidr: 10.244.0.0/16
            blockSize: 24
          masquerade: false
          encryption: "off"
        "#);
}

#[test]
fn json_output_has_the_expected_fields() {
    let fields = |verb: &str| -> Vec<String> {
        let answer: Value = serde_json::from_str(&shown(&["-o", "json", verb])).unwrap();
        answer[0].as_object().unwrap().keys().cloned().collect()
    };
    assert_eq!(
        fields("nodes"),
        [
            "addresses",
            "alive",
            "alive_known",
            "blocks",
            "calls_pods_from",
            "conditions",
            "id",
            "knows",
            "labels",
            "name",
            "state",
            "this"
        ]
    );
    assert_eq!(
        fields("endpoints"),
        [
            "addresses",
            "attachment",
            "container",
            "denied",
            "host_ports",
            "interface",
            "labels",
            "link",
            "mac",
            "network",
            "node",
            "pod",
            "ready"
        ]
    );
    assert_eq!(fields("denied"), ["bytes", "link", "packets", "pod", "reason"]);
    assert_eq!(fields("ipam"), ["block", "capacity", "network", "node", "pool", "used"]);
    assert_eq!(fields("routes"), ["dev", "dst", "installed", "next_hops", "purpose", "sources", "via"]);
    let parse = |words: &[&str]| -> Value { serde_json::from_str(&shown(words)).unwrap() };
    let empty = json!({"steps": [], "notes": [], "verdicts": [], "connections": [], "left_out": 0, "changes": [], "outages": []});
    assert_eq!(parse(&["plan", "-o", "json"]), empty);
    assert_eq!(parse(&["version", "-ojson"])["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(
        parse(&["delete", "clusternetwork", "blue", "-ojson"]),
        json!({"kind": "ClusterNetwork", "name": "blue", "action": "deleted"})
    );
    assert_eq!(parse(&["get", "clusternetwork", "blue", "-ojson"])[0]["metadata"], json!({"name": "blue"}));
}

#[test]
fn plan_shows_steps_and_notes() {
    assert_eq!(shown(&["plan"]), "nothing to change\n");
    let agent = Agent::new();
    agent.write("network.yaml", network("default"));
    let brief = agent.tartan(&["plan", "-f", "network.yaml"]).stdout;
    assert!(brief.contains("2 changes in this node's kernel") && !brief.contains("tartan.1"), "{brief}");
    let ran = agent.tartan(&["plan", "-f", "network.yaml", "--verbose"]);
    insta::assert_snapshot!(ran.stdout, @r"
        note: peer n3: no underlay address of this family
        + link tartan.1
        - route 10.9.0.0/16
        ");
}

#[test]
fn apply_reads_files_folders_and_standard_input_in_order() {
    let agent = Agent::new();
    agent.write("one.yaml", network("one") + "---\n" + &network("two"));
    agent.write("d/b.yml", network("b"));
    agent.write(
        "d/a.json",
        r#"{"apiVersion":"tartan.dev/v1alpha1","kind":"ClusterNetwork","metadata":{"name":"a"}}"#,
    );
    agent.write("d/notes.txt", "not read");
    agent.write("d/deeper/c.yaml", "not read either");
    let words = ["apply", "-f", "one.yaml", "-f", "d", "-f", "-"];
    let ran = agent.tartan_reading(&words, &network("input"));
    assert_eq!(ran.code, 0, "{}", ran.stderr);
    insta::assert_snapshot!(ran.stdout, @r#"
        clusternetwork/one created
        clusternetwork/two created
        clusternetwork/a created
        clusternetwork/b created
        clusternetwork/input created
        "#);
}

#[test]
fn apply_accepts_the_output_of_get() {
    let agent = Agent::new();
    let yaml = agent.tartan(&["get", "clusternetwork", "-o", "yaml"]).stdout;
    let ran = agent.tartan_reading(&["apply", "-f", "-"], &yaml);
    assert_eq!(ran.stdout, "clusternetwork/default created\nclusternetwork/blue created\n", "{}", ran.stderr);
}

#[test]
fn nothing_is_sent_when_any_file_has_an_error() {
    let agent = Agent::new();
    agent.write("good.yaml", network("good"));
    agent.write("bad/1.yaml", network("x").replace("{encryption: \"off\"}", "\n  mtu: 1500\n  colour: blue"));
    agent.write("bad/2.yaml", network("x") + "---\n# more\nkind: Banana\n");
    agent.write("bad/3.yaml", "kind: [\n");
    agent.write("bad/4.json", [b"\n\n\xff".as_slice(), b"x"].concat());
    agent.write("bad/5.yaml", "x".repeat((1 << 20) + 1));
    agent.write("bad/6.yaml", "# nothing\n");
    agent.write("none/readme.txt", "");
    let words = ["apply", "--strict", "-f", "good.yaml", "-f", "bad", "-f", "none", "-f", "missing.yaml"];
    let ran = agent.tartan(&words);
    assert_eq!((ran.code, ran.stdout.as_str()), (2, ""));
    insta::assert_snapshot!(ran.stderr, @r#"
        error: bad/1.yaml:6:3: unknown field `colour`, expected one of `preset`, `pools`, `fabric`, `paths`, `attachment`, `vxlan`, `bgp`, `masquerade`, `masqueradeExempt`, `mtu`, `policy`, `egressToNode`, `encryption`, `authentication`, `wireguardFallback`, `serviceMesh`, `fastPath`, `flowLog`, `nodeSourceAddress`, `services`, `serviceRanges`, `trustedResolvers`, `lookupGraceSeconds`, `lookupRenewal`, `announceOnAllInterfaces`, `dockerUserRules`, `ignorePodCIDRs`, `missingPolicyTypes`
        bad/2.yaml:7:1: kind "Banana" is not known; this release supports ClusterNetwork, NetworkPolicy, Namespace, Pod, ServiceAccount, BGPConfiguration, BGPPeer, BGPFilter, Node, IPPool, IPReservation, IPAMConfiguration, EgressGateway, NetworkPolicy.projectcalico.org, GlobalNetworkPolicy, StagedNetworkPolicy, StagedGlobalNetworkPolicy, StagedKubernetesNetworkPolicy, Tier, NetworkSet, GlobalNetworkSet, HostEndpoint, Profile, ClusterNetworkPolicy, AdminNetworkPolicy, BaselineAdminNetworkPolicy, Service, FelixConfiguration, KubeControllersConfiguration, AuthorizationPolicy
        bad/3.yaml:1:7: expected a string
        bad/4.json:3: invalid UTF-8
        bad/5.yaml: the input is longer than 1 MiB
        bad/6.yaml: no object found; expected one with apiVersion, kind and metadata
        none: the directory has no .yaml, .yml or .json file
        missing.yaml: cannot be read: No such file or directory (os error 2)
        nothing was sent to the agent; correct this and try again
        "#);
    assert_eq!(agent.tartan_reading(&["apply", "-f", "-"], "kind: 7: 8").code, 2);
    assert_eq!(agent.asked(), Vec::<Value>::new());
}

#[test]
fn an_unreachable_agent_gives_exit_code_3() {
    let ran = tartan(&["status", "--socket", "/nonexistent/tartand.sock"]);
    assert_eq!((ran.code, ran.stdout.as_str()), (3, ""));
    insta::assert_snapshot!(ran.stderr, @r#"error: cannot reach the agent at /nonexistent/tartand.sock: No such file or directory; is tartand running? start it with `systemctl start tartand`, or select another agent with --socket or --lab"#);
    let ran = tartan(&["--lab", "nosuchlab", "--node", "n2", "peers", "-o", "json"]);
    assert_eq!((ran.code, ran.stdout.as_str()), (3, ""));
    assert!(ran.stderr.contains(" at /run/tartan-lab/nosuchlab/n2/tartand.sock: "), "{}", ran.stderr);
}

#[test]
fn agent_errors_map_to_exit_codes() {
    let codes = [
        (FailureCode::Invalid, 2),
        (FailureCode::NotFound, 1),
        (FailureCode::Kernel, 1),
        (FailureCode::TryAgain, 3),
        (FailureCode::Store, 3),
    ];
    for (code, expected) in codes {
        let ran = Agent::failing(code, "what, where, what to do").tartan(&["ipam"]);
        assert_eq!((ran.code, ran.stderr.as_str()), (expected, "error: what, where, what to do\n"));
    }
}

#[test]
fn a_missing_object_exits_1_and_an_empty_list_exits_0() {
    let agent = Agent::empty();
    let ran = agent.tartan(&["get", "clusternetwork", "blue"]);
    assert_eq!(ran.code, 1);
    assert_eq!(
        ran.stderr,
        "error: there is no ClusterNetwork blue; `tartan get clusternetwork` lists the existing ones\n"
    );
    let ran = agent.tartan(&["endpoints"]);
    assert_eq!((ran.code, ran.stdout.as_str()), (0, "no endpoints\n"));
    assert_eq!(agent.tartan(&["endpoints", "-o", "json"]).stdout, "[]\n");
}

#[test]
fn an_agent_of_another_release_is_an_error() {
    let ran = Agent::empty().tartan(&["status"]);
    assert!(
        ran.code == 1 && ran.stderr.contains("check that it runs the same release"),
        "{} {}",
        ran.code,
        ran.stderr
    );
}

#[test]
fn wrong_usage_has_exit_code_2() {
    let agent = Agent::new();
    for words in [
        ["colour"].as_slice(),
        &[],
        &["get", "banana"],
        &["get", "clusternetwork", "Not_A_Name"],
        &["delete", "clusternetwork"],
        &["delete", "clusternetwork", "team/blue"],
        &["delete", "ns", "team/blue"],
        &["get", "netpol", "team/blue/x"],
        &["get", "netpol", "my.team/blue"],
        &["get", "pod", "Web"],
        &["apply"],
        &["status", "-o", "yaml"],
        &["status", "-o", "xml"],
        &["status", "--lab", "no-such-lab"],
        &["status", "--lab", "lab", "--ssh", "h1"],
        &["node", "leave", "n1", "--lab", "lab"],
        &["mesh", "forget", "n1", "--ssh", "h1", "h2"],
        &["version", "--ssh", "h1"],
        &["relay", "--ssh", "h1"],
        &["status", "--node", "n1"],
        &["status", "--lab", "../..", "--node", "n1"],
        &["status", "--lab", "lab", "--node", "n1", "--socket", "/s"],
    ] {
        let ran = agent.tartan(words);
        assert!(ran.code == 2 && ran.stdout.is_empty() && !ran.stderr.is_empty(), "{words:?}: {}", ran.code);
    }
    assert_eq!(agent.asked(), Vec::<Value>::new());
}

#[test]
fn global_flags_work_before_or_after_the_command() {
    let agent = Agent::new();
    let socket = agent.socket();
    let socket = socket.to_str().unwrap();
    let before = tartan(&["--socket", socket, "-o", "json", "routes"]);
    let behind = tartan(&["routes", "-o", "json", "--socket", socket]);
    assert_eq!((before.code, &before.stdout), (0, &behind.stdout));
}

#[test]
fn the_version_needs_no_agent() {
    let version: Value = serde_json::from_str(&tartan(&["version", "-ojson"]).stdout).unwrap();
    let commit = version["commit"].as_str().unwrap();
    let head = std::process::Command::new("git").args(["rev-parse", "HEAD"]).output();
    if let Ok(head) = head
        && head.status.success()
    {
        let hash = commit.trim_end_matches("-dirty");
        assert!(hash.len() >= 8 && head.stdout.starts_with(hash.as_bytes()), "{commit}");
    }
    for word in ["version", "--version"] {
        assert_eq!(
            tartan(&[word]).stdout,
            format!("tartan {} (commit {commit})\n", env!("CARGO_PKG_VERSION"))
        );
    }
}

#[test]
fn every_help_has_an_example() {
    for verb in [
        "status",
        "nodes",
        "peers",
        "endpoints",
        "denied",
        "ipam",
        "routes",
        "bgp",
        "bgp peers",
        "bgp routes",
        "bgp config",
        "explain",
        "macs",
        "mesh",
        "mesh status",
        "mesh connect",
        "mesh forget",
        "encryption password",
        "encryption rotate",
        "pods",
        "plan",
        "policy",
        "policy lint",
        "policy test",
        "policy graph",
        "apply",
        "get",
        "delete",
        "init",
        "join",
        "check",
        "completion",
        "bundle",
        "manifest",
        "import",
        "import flannel",
        "node",
        "node label",
        "node leave",
        "uninstall",
        "version",
    ] {
        let ran = tartan(&[&verb.split(' ').collect::<Vec<_>>(), ["--help"].as_slice()].concat());
        assert!(ran.code == 0 && ran.stdout.contains(&format!("  tartan {verb}")), "{}", ran.stdout);
    }
}

#[test]
fn node_leave_exits_1_if_something_remains_in_the_kernel() {
    let agent = Agent::new();
    let ran = agent.tartan(&["node", "leave"]);
    assert_eq!((ran.code, ran.stderr.as_str()), (0, ""), "{}", ran.stdout);
    let ran = agent.tartan(&["node", "leave", "--force"]);
    assert_eq!((ran.code, ran.stderr.as_str()), (1, ""), "{}", ran.stdout);
    assert!(
        ran.stdout.contains("still in the kernel: link tartan.1: Operation not permitted"),
        "{}",
        ran.stdout
    );
    let ran = agent.tartan(&["node", "leave", "--force", "-o", "json"]);
    assert_eq!(ran.code, 1, "{}", ran.stdout);
    let told: Value = serde_json::from_str(&ran.stdout).unwrap();
    assert_eq!(told["stays"], json!(["link tartan.1: Operation not permitted"]));
}
