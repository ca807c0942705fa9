//! Tests with real BGP routers: they must accept the nodes' routes, and the configuration that Tartan prints for them.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that cannot go on stops"
)]

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::net::{IpAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use tartan_docs::{blocks as examples, calls};
use tartan_scenarios::{Echo, Lab, Probe, holds_within, inside, policies, run_command, wait_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The top-of-rack routers. The first is connected to the nodes' `eth0`, and the second to their `eth1`.
const TORS: [&str; 2] = ["tor1", "tor2"];
/// The prefixes that both top-of-rack routers announce, each with the address that both routers have in it.
const SHARED_PREFIXES: [(&str, &str); 2] =
    [("198.51.100.0/24", "198.51.100.1"), ("2001:db8:100::/48", "2001:db8:100::1")];

/// Adds a router, and returns the lab's JSON description of it.
fn add_router(lab: &Lab, name: &str, software: &str, asn: &str) -> Value {
    lab.lab(&["router", "add", name, "--software", software, "--as", asn, "-o", "json"]).ok().json()
}

/// Converts a JSON array into strings.
fn texts(list: &Value) -> Vec<&str> {
    list.as_array().unwrap().iter().map(|text| text.as_str().unwrap()).collect()
}

/// Runs a router's control program, and returns its output. `FILE` in `option` is replaced by the path of `file` in the
/// router's directory.
fn ask(lab: &Lab, router: &str, program: &str, option: &str, file: &str, words: &[&str]) -> String {
    let place = lab.file(router, file).display().to_string();
    let option = option.replace("FILE", &place);
    run_command(Command::new(program).args(option.split(' ')).args(words)).ok().stdout
}

fn birdc(lab: &Lab, words: &[&str]) -> String {
    ask(lab, "r1", "/usr/sbin/birdc", "-s FILE", "bird.ctl", words)
}

fn vtysh(lab: &Lab, words: &[&str]) -> String {
    ask(lab, "r2", "/usr/bin/vtysh", "--vty_socket FILE", "", words)
}

/// Returns every address block with its next hop, which is the address of the node that owns it.
fn blocks(lab: &Lab) -> Vec<(String, String)> {
    let nodes = lab.ask("n1", &["nodes"]);
    let mut blocks = Vec::new();
    for node in nodes.as_array().unwrap() {
        for block in texts(&node["blocks"]) {
            let (addresses, is_ipv6) = (texts(&node["addresses"]), block.contains(':'));
            let address = addresses.iter().find(|address| address.contains(':') == is_ipv6).unwrap();
            blocks.push((block.to_owned(), address.split('/').next().unwrap().to_owned()));
        }
    }
    assert!(blocks.len() >= 6, "{blocks:?}");
    blocks
}

#[test]
fn routers_exchange_routes_with_the_nodes() {
    let options = ["--preset", "calico", "--nodes", "3", "--pods", "2", "--family", "dual"];
    let lab = Lab::up("t-routers", &options);
    let bird = add_router(&lab, "r1", "bird", "65000");
    let frr = add_router(&lab, "r2", "frr", "4200000001");
    add_router(&lab, "r3", "gobgp", "65000");
    add_router(&lab, "r4", "exabgp", "65000");
    let reach_each_other = || {
        assert_reached(&lab, "r1", &bird);
        assert_reached(&lab, "r2", &frr);
    };
    reach_each_other();
    let services = "apiVersion: projectcalico.org/v3\nkind: BGPConfiguration\nmetadata: {name: default}\n\
                    spec: {serviceClusterIPs: [{cidr: 10.96.0.0/12}]}\n";
    policies::apply(&lab, services);
    routers_without_a_kernel_get_every_block(&lab);
    new_settings_cost_no_packet(&lab, &bird);
    bird_takes_the_printed_configuration(&lab, &bird);
    frr_takes_the_printed_configuration(&lab, &frr);
    reach_each_other();
    faults_apply_between_nodes_and_routers(&lab, &bird);
    // The previous step has removed r1.
    let knows = |network: &Value| lab.ask("n1", &["routes"]).to_string().contains(&network_prefix(network));
    wait_until("routes through the removed router are gone", WAIT_TIMEOUT, || !knows(&bird["networks"][0]));
    assert!(knows(&frr["networks"][0]), "the other router's routes must remain");
    a_node_that_leaves_is_avoided_first(&lab);
}

/// Checks graceful shutdown (RFC 8326): when a node leaves, its route to Services remains for a while with the
/// GRACEFUL_SHUTDOWN community.
fn a_node_that_leaves_is_avoided_first(lab: &Lab) {
    let routes = || vtysh(lab, &["-c", "show bgp ipv4 unicast 10.96.0.0/12"]);
    assert!(!routes().contains("graceful-shutdown"), "{}", routes());
    std::thread::scope(|scope| {
        let leave = scope.spawn(|| lab.verb("n3", &["node", "leave", "--force"]).ok());
        wait_until("FRR avoids the node", WAIT_TIMEOUT, || routes().contains("graceful-shutdown"));
        leave.join().unwrap();
    });
    wait_until("the node's route is withdrawn", WAIT_TIMEOUT, || !routes().contains("graceful-shutdown"));
    assert!(routes().contains("best #"), "the other nodes must still announce Services: {}", routes());
}

/// Returns the network prefix of a router's IPv4 address, in the form that routes use.
fn network_prefix(address: &Value) -> String {
    let (address, length) = address.as_str().unwrap().split_once('/').unwrap();
    format!("{}.0/{length}", address.rsplit_once('.').unwrap().0)
}

/// Asserts that packets pass in both directions between pods and a router, using the learned routes.
fn assert_reached(lab: &Lab, name: &str, router: &Value) {
    // Retry, because the routing daemons install learned routes in the kernel asynchronously.
    let reaches = |from: &[&str], to: &str| {
        let ping = [from, &["--", "ping", "-c1", "-W1", to]].concat();
        wait_until(&format!("{from:?} reaches {to}"), WAIT_TIMEOUT, || lab.lab(&ping).code == 0);
    };
    for network in texts(&router["networks"]) {
        reaches(&["exec", "default/p1"], network.split('/').next().unwrap());
    }
    for address in lab.addresses("default/p2") {
        reaches(&["node", "exec", name], &address.to_string());
    }
}

/// GoBGP and ExaBGP install no routes in the kernel, so this checks the routes that they have received.
fn routers_without_a_kernel_get_every_block(lab: &Lab) {
    let blocks = blocks(lab);
    let table = |family: &str| -> Value {
        let words = ["global", "rib", "-j", "-a", family];
        let text = ask(lab, "r3", "/usr/bin/gobgp", "--target unix://FILE", "gobgp.sock", &words);
        serde_json::from_str(&text).unwrap()
    };
    wait_until("GoBGP has every block", WAIT_TIMEOUT, || {
        let tables = [table("ipv4"), table("ipv6")];
        // The JSON of a path contains its next hop.
        let has =
            |table: &Value, block: &str, by: &str| table[block].to_string().contains(&format!("\"{by}\""));
        blocks.iter().all(|(block, by)| tables.iter().any(|table| has(table, block, by)))
    });
    let received = || -> Vec<Value> {
        let text = fs::read_to_string(lab.file("r4", "received.json")).unwrap();
        // The last line may not be complete yet.
        text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    };
    wait_until("ExaBGP was sent every block", WAIT_TIMEOUT, || {
        let messages = received();
        let has = |message: &Value, block: &str, by: &str| {
            let announced = &message["neighbor"]["message"]["update"]["announce"];
            let mut families = announced.as_object().into_iter().flat_map(|families| families.values());
            families.any(|next_hops| next_hops[by].to_string().contains(&format!("\"{block}\"")))
        };
        blocks.iter().all(|(block, by)| messages.iter().any(|message| has(message, block, by)))
    });
    // Each node has sent an OPEN message with its AS number on the session of each family.
    let opens = received().into_iter().filter(|message| message["type"] == "open");
    let numbers: Vec<Value> = opens.map(|message| message["neighbor"]["open"]["asn"].clone()).collect();
    assert!(numbers.len() >= 6 && numbers.iter().all(|number| *number == 64512), "{numbers:?}");
}

/// Checks that no packet is lost while BGPPeer objects override the ClusterNetwork's settings for r1, change, and are deleted.
/// With TTL security the session is down briefly, because BIRD is not configured for it.
fn new_settings_cost_no_packet(lab: &Lab, router: &Value) {
    let addresses = texts(&router["addresses"]);
    let peers = |settings: &str| -> String {
        let peer = |(number, address): (u8, &&str)| {
            format!(
                "---\napiVersion: projectcalico.org/v3\nkind: BGPPeer\nmetadata: {{name: r1-{number}}}\n\
                 spec: {{peerIP: \"{address}\", asNumber: {}{settings}}}\n",
                router["as"]
            )
        };
        (0..).zip(&addresses).map(peer).collect()
    };
    let networks = texts(&router["networks"]).into_iter();
    let targets: Vec<IpAddr> = networks.map(|it| it.split('/').next().unwrap().parse().unwrap()).collect();
    let _echoes: Vec<Echo> = targets.iter().map(|to| Echo::start(&lab.netns("r1"), *to)).collect();
    let stream = |to: &IpAddr| Probe::start(&lab.netns("default_p1"), *to, Duration::from_millis(10));
    let streams: Vec<Probe> = targets.iter().map(stream).collect();
    for settings in ["", ", maxRestartTime: 60s", ", ttlSecurity: 1", ""] {
        policies::apply(lab, &peers(settings));
    }
    wait_until("n1 has sessions with r1 again", WAIT_TIMEOUT, || {
        let rows = lab.ask("n1", &["bgp", "peers"]);
        let is_up = |row: &&Value| {
            row["state"] == "Established" && addresses.iter().any(|address| row["address"] == *address)
        };
        rows.as_array().unwrap().iter().filter(is_up).count() == addresses.len()
    });
    let file = lab.file("r1", "rejecting.yaml");
    fs::write(&file, peers(", filters: [missing]")).unwrap();
    let plan = lab.ask("n1", &["plan", "-f", file.to_str().unwrap()]);
    let step = format!("- route {} ", network_prefix(&router["networks"][0]));
    assert!(plan["steps"].to_string().contains(&step), "{step}: {plan}");
    for number in 0..addresses.len() {
        lab.verb("n1", &["delete", "BGPPeer", &format!("r1-{number}")]).ok();
    }
    let lost: Vec<usize> = streams.into_iter().map(|stream| stream.finish().lost.len()).collect();
    assert_eq!(lost, [0; 2]);
}

/// Returns the output of `tartan bgp config` for a router.
fn printed(lab: &Lab, software: &str, router: &Value) -> String {
    let named = texts(&router["addresses"]).into_iter().flat_map(|address| ["--router", address]);
    let words: Vec<&str> = ["bgp", "config", "--for", software].into_iter().chain(named).collect();
    lab.verb("n1", &words).ok().stdout
}

/// Checks that BIRD establishes its sessions using only the configuration that Tartan prints.
fn bird_takes_the_printed_configuration(lab: &Lab, router: &Value) {
    let file = lab.file("r1", "bird.conf");
    let text = fs::read_to_string(&file).unwrap();
    // Remove the lab's own BGP sessions, and also its BFD protocol, because BIRD allows only one.
    let mut parts = text.split("protocol bgp ");
    let first = parts.next().unwrap().to_owned();
    let others: String = parts.map(|part| part.split_once("\n}\n").unwrap().1).collect();
    let kept = first + &others;
    let kept: Vec<&str> = kept.lines().filter(|line| !line.starts_with("protocol bfd")).collect();
    fs::write(&file, kept.join("\n") + "\n" + &printed(lab, "bird", router)).unwrap();
    birdc(lab, &["configure"]);
    // Expect six sessions: three nodes, with two families each.
    wait_until("BIRD has sessions with all nodes", WAIT_TIMEOUT, || {
        let protocols = birdc(lab, &["show", "protocols"]);
        let is_up = |line: &&str| line.starts_with("tartan_") && line.contains("Established");
        protocols.lines().filter(is_up).count() == 6
    });
}

fn frr_takes_the_printed_configuration(lab: &Lab, router: &Value) {
    let text = fs::read_to_string(lab.file("r2", "bgpd.conf")).unwrap();
    let is_kept = |line: &&str| {
        ["router", "network", "family"].iter().any(|word| line.contains(word)) && !line.contains("neighbor")
    };
    let kept: Vec<&str> = text.lines().filter(is_kept).collect();
    let (kept, printed) = (kept.join("\n"), printed(lab, "frr", router));
    let file = lab.file("r2", "printed.conf");
    fs::write(&file, format!("no router bgp {}\n{kept}\n{printed}", router["as"])).unwrap();
    vtysh(lab, &["-f", file.to_str().unwrap()]);
    wait_until("FRR has sessions with all nodes", WAIT_TIMEOUT, || {
        let summary = vtysh(lab, &["-c", "show bgp ipv4 unicast summary json"]);
        let summary: Value = serde_json::from_str(&summary).unwrap_or_default();
        let is_up = |peer: &&Value| peer["state"] == "Established" && peer["pfxRcd"] != 0;
        summary["peers"].as_object().is_some_and(|peers| peers.values().filter(is_up).count() == 6)
    });
}

/// Checks that faults can be added between a node and a router. Removes r1 at the end.
fn faults_apply_between_nodes_and_routers(lab: &Lab, router: &Value) {
    let address = texts(&router["addresses"])[0];
    let answers = || lab.lab(&["node", "exec", "n1", "--", "ping", "-c1", "-W1", address]).code == 0;
    wait_until("n1 reaches r1", WAIT_TIMEOUT, answers);
    lab.lab(&["fault", "add", "partition", "n1", "r1"]).ok();
    assert!(!answers());
    let unknown = lab.lab(&["fault", "add", "partition", "n1", "r9"]);
    assert!(unknown.code == 2 && unknown.stderr.contains("there are n1, n2, n3, r1, r2"), "{unknown:?}");
    assert_eq!(lab.lab(&["fault", "add", "kill", "r1"]).code, 2, "a router has no agent");
    lab.lab(&["fault", "rm", "partition", "r1", "n1"]).ok();
    wait_until("n1 reaches r1 again", WAIT_TIMEOUT, answers);
    lab.lab(&["fault", "add", "loss", "n1", "r1", "10"]).ok();
    lab.lab(&["router", "rm", "r1"]).ok();
    assert_eq!(lab.lab(&["status", "-o", "json"]).ok().json()["faults"], serde_json::json!([]));
}

/// Returns the number of TCP connections that a router has refused with a reset.
fn refused(lab: &Lab, router: &str) -> u64 {
    let text = lab.on_node(router, &["cat", "/proc/net/snmp"]);
    let mut lines = text.lines().filter(|line| line.starts_with("Tcp:")).map(str::split_whitespace);
    let (names, values) = (lines.next().unwrap(), lines.next().unwrap());
    let (_, value) = names.zip(values).find(|(name, _)| *name == "OutRsts").unwrap();
    value.parse().unwrap()
}

/// Runs the example with two top-of-rack routers from docs/guides/bgp.md.
#[test]
fn two_top_of_rack_routers_share_the_traffic() {
    let example = examples().into_iter().find(|example| example.text.contains("--uplinks 2")).unwrap();
    let calls = calls("tartan", &example.text);
    let calls: Vec<Vec<&str>> =
        calls.iter().map(|words| words.iter().skip(2).map(String::as_str).collect()).collect();
    let (up, others) = calls.split_first().unwrap();
    let lab = Lab::up("t-routers-tor", &up[1..]);
    for words in others {
        // Retry, because routers install learned routes in the kernel asynchronously.
        match words[0] {
            "router" => drop(lab.lab(words).ok()),
            _ => wait_until(&format!("{words:?} works"), WAIT_TIMEOUT, || lab.lab(words).code == 0),
        }
    }
    wait_for_both_links(&lab);
    // Include ports in the ECMP hash.
    let policies = ["ipv4", "ipv6"].map(|family| format!("/proc/sys/net/{family}/fib_multipath_hash_policy"));
    lab.on_node("n1", &["sh", "-c", &format!("echo 1 | tee {}", policies.join(" "))]);
    packets_take_the_other_link_within_a_second(&lab);

    let before = TORS.map(|router| refused(&lab, router));
    inside(&lab.netns("default_p1"), || {
        for _ in 0..64 {
            let address = "198.51.100.1:9".parse().unwrap();
            let refusal = TcpStream::connect_timeout(&address, WAIT_TIMEOUT).unwrap_err();
            assert_eq!(refusal.kind(), ErrorKind::ConnectionRefused);
        }
    });
    let after = TORS.map(|router| refused(&lab, router));
    assert!(before[0] < after[0] && before[1] < after[1], "{before:?} {after:?}");

    lab.lab(&["router", "rm", "tor1"]).ok();
    wait_until("no route uses eth0", WAIT_TIMEOUT, || !routes(&lab).concat().contains("dev eth0"));
    let ping = || lab.lab(&["exec", "p1", "--", "ping", "-c1", "-W1", "198.51.100.1"]);
    wait_until("tor2 answers", WAIT_TIMEOUT, || ping().code == 0);
    assert_reaches_pod(&lab, "tor2");

    // Remove the last router on eth1. The sessions on eth0 must not be reset.
    let before = connections(&lab);
    lab.lab(&["router", "rm", "tor2"]).ok();
    let others = lab.ask("n1", &["nodes"]).as_array().unwrap().len() - 1;
    wait_until("n1 has sessions only with the other nodes", WAIT_TIMEOUT, || {
        connections(&lab).len() == others
    });
    assert!(connections(&lab).is_subset(&before), "{before:?}");
}

/// Returns the local and remote address of each established BGP connection of n1.
fn connections(lab: &Lab) -> BTreeSet<String> {
    let text = lab.on_node("n1", &["ss", "-Htn", "state", "established", "( sport = 179 or dport = 179 )"]);
    text.lines().map(|line| line.split_whitespace().skip(2).collect::<Vec<_>>().join(" ")).collect()
}

/// Returns the routes of n1 to the prefixes that both top-of-rack routers announce, one per family.
fn routes(lab: &Lab) -> [String; 2] {
    SHARED_PREFIXES.map(|(prefix, _)| {
        let family = if prefix.contains(':') { "-6" } else { "-4" };
        lab.on_node("n1", &["ip", family, "route", "show", prefix])
    })
}

/// Asserts that a router reaches the pod in each family, waiting until its daemon has installed the routes.
fn assert_reaches_pod(lab: &Lab, router: &str) {
    for address in lab.addresses("default/p1") {
        let address = address.to_string();
        let ping = || lab.lab(&["node", "exec", router, "--", "ping", "-c1", "-W1", &address]);
        wait_until(&format!("{router} reaches {address}"), WAIT_TIMEOUT, || ping().code == 0);
    }
}

/// Waits until packets pass on both links, in both directions and families, and BFD is up with all peers.
fn wait_for_both_links(lab: &Lab) {
    wait_until("the routes to the shared prefixes use both links", WAIT_TIMEOUT, || {
        let is_by_both = |route: &String| ["eth0", "eth1"].iter().all(|link| route.contains(link));
        routes(lab).iter().all(is_by_both)
    });
    wait_until("BFD is up with all peers of n1", WAIT_TIMEOUT, || {
        let peers = lab.ask("n1", &["bgp", "peers"]);
        peers.as_array().unwrap().iter().all(|peer| peer["bfd"] == "Up")
    });
    TORS.iter().for_each(|router| assert_reaches_pod(lab, router));
}

/// Disconnects n1 from each router in turn, while streams of both families pass through each router.
fn packets_take_the_other_link_within_a_second(lab: &Lab) {
    let addresses: [IpAddr; 2] = SHARED_PREFIXES.map(|(_, address)| address.parse().unwrap());
    let echoes = TORS.map(|router| addresses.map(|address| Echo::start(&lab.netns(router), address)));
    for (cut, other) in [(0, 1), (1, 0)] {
        let streams = [cut, other].map(|router: usize| -> Vec<Probe> {
            let ends = addresses.iter().zip(&echoes[router]);
            ends.map(|(address, echo)| stream_by(lab, *address, echo)).collect()
        });
        let before = echoes[other].each_ref().map(Echo::senders);
        lab.lab(&["fault", "add", "partition", "n1", TORS[cut]]).ok();
        wait_until("the other router gets the streams of both families", WAIT_TIMEOUT, || {
            echoes[other].iter().zip(before).all(|(echo, before)| echo.senders() > before)
        });
        // The streams send one packet per millisecond, so 1,000 lost packets equal one second.
        let [moved, stayed] = streams.map(|streams| -> Vec<usize> {
            streams.into_iter().map(|stream| stream.finish().lost.len()).collect()
        });
        let name = TORS[cut];
        assert!(moved.iter().all(|lost| (1..1000).contains(lost)), "lost by the cut to {name}: {moved:?}");
        assert_eq!(stayed, [0; 2], "lost on the other link by the cut to {name}");
        // `fault clear` would query the agents before the next hop has returned.
        lab.lab(&["fault", "rm", "partition", "n1", name]).ok();
        wait_for_both_links(lab);
        lab.wait_until_healthy(&["n1"]);
    }
}

/// Starts streams to an address that both routers have, until ECMP sends one to the router that runs `echo`. Returns that
/// stream.
fn stream_by(lab: &Lab, address: IpAddr, echo: &Echo) -> Probe {
    let before = echo.senders();
    let start = |_| Probe::start(&lab.netns("default_p1"), address, Duration::from_millis(1));
    let has_come = |_: &Probe| holds_within(Duration::from_millis(100), || echo.senders() > before);
    (0..64).map(start).find(has_come).expect("the node spreads streams over both links")
}
