//! Tests Service addresses that another program, such as kube-proxy, translates.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tartan_model::Family;
use tartan_scenarios::{Capture, Lab, holds_within};

use crate::harness::{NO_REPLY_WAIT, REPLY_TIMEOUT, ask, netns, nft_name, node, pods};

/// Returns three Service addresses. Their backends are the client pod itself, a pod on the same node, and a pod on another
/// node.
fn services(family: Family) -> [IpAddr; 3] {
    [1, 2, 3].map(|last| match family {
        Family::Ipv4 => [10, 96, 0, last].into(),
        Family::Ipv6 => [0xfd00, 0x96, 0, 0, 0, 0, 0, u16::from(last)].into(),
    })
}

/// The tool that installs the NAT rules.
#[derive(Debug, Clone, Copy)]
enum NatTool {
    Nft,
    /// The iptables commands for IPv4 and IPv6.
    Iptables([&'static str; 2]),
}

const IPTABLES_NFT: NatTool = NatTool::Iptables(["iptables-nft", "ip6tables-nft"]);
const IPTABLES_LEGACY: NatTool = NatTool::Iptables(["iptables-legacy", "ip6tables-legacy"]);

impl NatTool {
    /// Installs rules like kube-proxy's: DNAT to the backend pod, and masquerading if a pod reaches itself (KUBE-POSTROUTING).
    fn translate(self, lab: &Lab, family: Family, targets: &[IpAddr; 3]) {
        let pairs = services(family).into_iter().zip(targets);
        match self {
            NatTool::Nft => {
                let ip = nft_name(family);
                node(lab, "n1", &format!("nft add table {ip} kube-proxy"));
                let chain = |name: &str, hook: &str| {
                    let text = format!("{{ type nat hook {hook} ; policy accept; }}");
                    lab.on_node("n1", &["nft", "add", "chain", ip, "kube-proxy", name, &text]);
                };
                chain("services", "prerouting priority -100");
                chain("services-out", "output priority -100");
                chain("postrouting", "postrouting priority 100");
                let rule = |chain: &str, rule: &str| {
                    node(lab, "n1", &format!("nft add rule {ip} kube-proxy {chain} {rule}"));
                };
                for (service, target) in pairs {
                    let to = SocketAddr::new(*target, 80);
                    for chain in ["services", "services-out"] {
                        let asked = format!("{ip} daddr {service} tcp dport 80");
                        rule(chain, &format!("{asked} {ip} saddr {target} meta mark set 0x4000"));
                        rule(chain, &format!("{asked} dnat to {to}"));
                    }
                }
                rule("postrouting", "meta mark 0x4000 masquerade fully-random");
            }
            NatTool::Iptables(programs) => {
                let program = programs[usize::from(family == Family::Ipv6)];
                for (service, target) in pairs {
                    let to = SocketAddr::new(*target, 80);
                    for chain in ["PREROUTING", "OUTPUT"] {
                        let rule = format!("{program} -t nat -A {chain} -d {service} -p tcp --dport 80");
                        node(lab, "n1", &format!("{rule} -s {target} -j MARK --set-xmark 0x4000/0x4000"));
                        node(lab, "n1", &format!("{rule} -j DNAT --to-destination {to}"));
                    }
                }
                let masquerade = "-m mark --mark 0x4000/0x4000 -j MASQUERADE --random-fully";
                node(lab, "n1", &format!("{program} -t nat -A POSTROUTING {masquerade}"));
            }
        }
    }
}

fn services_work(attachment: &str, by: NatTool) {
    for family in Family::ALL {
        services_of_one_family_work(attachment, by, family);
    }
}

fn services_of_one_family_work(attachment: &str, by: NatTool, family: Family) {
    let (attachment, of) = (format!("attachment={attachment}"), family.to_string());
    let lab = Lab::up("t-services", &["--nodes", "2", "--pods", "2", "--family", &of, "--set", &attachment]);
    // A distribution may disable bridge netfilter globally. Tartan's bridges must still work, because they enable it per
    // bridge.
    for setting in ["iptables", "ip6tables"] {
        node(&lab, "n1", &format!("sysctl -qw net.bridge.bridge-nf-call-{setting}=0"));
    }
    let pods = pods(&lab, family);
    let on = |name: &'static str| pods.iter().filter(move |(_, on, _)| on == name).cloned();
    let near: Vec<_> = on("n1").collect();
    let far = on("n2").next().expect("a pod");
    let (asks, beside) = (&near[0], &near[1]);
    by.translate(&lab, family, &[asks.2, beside.2, far.2]);
    let (from, [itself, near_by, afar]) = (netns(&lab, &asks.0), services(family));
    for (service, (target, ..)) in [(near_by, beside), (afar, &far)] {
        let answer = ask(&from, service, REPLY_TIMEOUT);
        assert_eq!(answer, Some((target.clone(), asks.2)), "{by:?} {family}: a Service of {target}");
    }
    let answer = ask(&from, itself, REPLY_TIMEOUT);
    let (name, caller) = answer.unwrap_or_else(|| panic!("{by:?} {family}: the pod cannot reach itself"));
    assert_eq!(name, asks.0);
    assert_ne!(caller, asks.2);
    // The Services also work from the node.
    for (service, (target, ..)) in [(itself, asks), (near_by, beside), (afar, &far)] {
        let answer = ask(&lab.netns("n1"), service, REPLY_TIMEOUT).map(|(name, _)| name);
        assert_eq!(answer.as_ref(), Some(target), "{by:?} {family}: from the node");
    }
    lab.assert_full(4, &[]);
}

#[test]
fn services_by_nft_reach_bridged_pods_also_on_the_same_bridge_and_themselves() {
    services_work("bridge", NatTool::Nft);
}

#[test]
fn services_by_iptables_nft_reach_bridged_pods_also_on_the_same_bridge_and_themselves() {
    services_work("bridge", IPTABLES_NFT);
}

#[test]
fn services_by_iptables_legacy_reach_bridged_pods_also_on_the_same_bridge_and_themselves() {
    services_work("bridge", IPTABLES_LEGACY);
}

#[test]
fn services_by_nft_reach_routed_pods_and_themselves() {
    services_work("routed", NatTool::Nft);
}

#[test]
fn services_by_iptables_reach_routed_pods_and_themselves() {
    services_work("routed", IPTABLES_NFT);
}

/// In hairpin mode, a unicast frame may return to its sender, but a broadcast or multicast frame must not.
#[test]
fn broadcasts_do_not_return_to_their_sender() {
    let lab = Lab::up("t-services", &["--nodes", "1", "--pods", "2", "--family", "dual"]);
    let hairpin = node(&lab, "n1", "bridge -d link");
    assert_eq!(hairpin.matches("hairpin on").count(), 2, "{hairpin}");
    for family in Family::ALL {
        assert!(
            receives_solicitation(&lab, "p2", unused_address(&lab, family, 197), REPLY_TIMEOUT),
            "other pods must receive the broadcast"
        );
        assert!(
            !receives_solicitation(&lab, "p1", unused_address(&lab, family, 198), NO_REPLY_WAIT),
            "the sender must not receive its own broadcast"
        );
    }
    // Control: without the rule, the sender receives its own frame.
    lab.lab(&["fault", "add", "kill", "n1"]).ok();
    node(&lab, "n1", "nft flush chain bridge tartan echo");
    for family in Family::ALL {
        assert!(
            receives_solicitation(&lab, "p1", unused_address(&lab, family, 199), REPLY_TIMEOUT),
            "control: the frame must return without the rule"
        );
    }
}

/// Returns an unused address in the first pod's subnet.
fn unused_address(lab: &Lab, family: Family, last: u8) -> IpAddr {
    let own = pods(lab, family)[0].2;
    match own {
        IpAddr::V4(own) => {
            let [a, b, c, _] = own.octets();
            [a, b, c, last].into()
        }
        IpAddr::V6(own) => {
            let [a, b, c, d, ..] = own.segments();
            [a, b, c, d, 0, 0, 0, u16::from(last)].into()
        }
    }
}

/// Returns true if `pod` receives the first pod's ARP request or neighbor solicitation for `address`. The first pod pings for
/// one second before the timeout `patience` starts.
fn receives_solicitation(lab: &Lab, pod: &str, address: IpAddr, patience: Duration) -> bool {
    let filter = if address.is_ipv4() { "arp[6:2] == 1" } else { "icmp6 and ip6[40] == 135" };
    let capture = Capture::start(&lab.netns_name(&format!("default_{pod}")), &["-Q", "in", filter]);
    // The ping fails, because the address is unused.
    lab.lab(&["exec", "p1", "--", "ping", "-c1", "-W1", &address.to_string()]);
    let asked = format!("who has {address}");
    holds_within(patience, || capture.text().replace("who-has", "who has").contains(&asked))
}
