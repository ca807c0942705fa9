//! Detects host firewalls that may drop packets from other nodes or from containers, and suggests commands that allow these
//! packets.

use std::net::IpAddr;

use tartan_kernel::dropping_input_chains;
use tartan_model::Encryption;
use tartan_objects::network::{Network, Vxlan};

/// Default port for gossip between mesh nodes.
pub(super) const MESH_PORT: u16 = 8474;

/// Default UDP port for the sleeve (the userspace tunnel) and for key handshakes. The agent's configuration can change it.
const SLEEVE_PORT: u16 = 8473;

/// Ports on this node that the firewall must leave open.
pub(crate) struct Ports {
    /// The source of the traffic to these ports.
    pub(super) senders: Senders,
    /// Description of the traffic for warnings, such as "VXLAN" or "DNS".
    pub(super) what: &'static str,
    /// Pairs of protocol (`udp` or `tcp`) and port number.
    pub(crate) numbers: Vec<(&'static str, u16)>,
    /// True if IPsec ESP must also be allowed. ESP is a separate IP protocol and has no port.
    pub(crate) has_esp: bool,
}

/// The source of incoming traffic.
#[derive(PartialEq, Eq)]
pub(super) enum Senders {
    /// Other nodes, which also send ICMP echo requests as probes.
    Nodes,
    /// Containers on this node, which send only to these addresses.
    Containers(Vec<IpAddr>),
}

impl Ports {
    /// Returns the ports that nodes use to reach each other in `network`, or in the default network if it is `None`.
    pub(crate) fn of_nodes(network: Option<&Network>, is_mesh: bool) -> Ports {
        let mut numbers: Vec<(&'static str, u16)> = Vec::new();
        let bgp = network.and_then(|network| network.bgp.as_ref());
        if let Some(bgp) = bgp {
            numbers.push(("tcp", 179));
            let has_bfd = bgp.bfd || bgp.peers.iter().any(|router| router.bfd);
            numbers.extend(has_bfd.then_some(("udp", 3784)));
        }
        let by_vxlan = network.is_some_and(|network| network.paths.contains(&tartan_model::Path::Vxlan));
        if bgp.is_none() || by_vxlan {
            let vxlan = network.map_or_else(Vxlan::default, |network| network.vxlan);
            numbers.push(("udp", vxlan.port.get()));
        }
        let by_agents =
            network.is_some_and(|network| network.paths.iter().any(|path| path.properties().is_userspace));
        let is_encrypted = network.is_some_and(|network| network.encryption != Encryption::Off);
        // Nodes exchange keys on this port. It also carries the sleeve tunnel, which is the fallback where IPsec is blocked.
        if is_mesh || is_encrypted || by_agents {
            numbers.push(("udp", SLEEVE_PORT));
        }
        let by_wireguard = network.is_some_and(|network| {
            network.paths.contains(&tartan_model::Path::WireGuard)
                || is_encrypted && network.wireguard_fallback && !network.is_segment()
        });
        numbers.extend(by_wireguard.then_some(("udp", tartan_model::WireGuardEnd::PORT.get())));
        if is_mesh {
            numbers.extend([("udp", MESH_PORT), ("tcp", MESH_PORT)]);
        }
        let what = match bgp {
            _ if is_mesh => "mesh traffic",
            Some(_) if by_vxlan => "BGP, VXLAN",
            Some(_) => "BGP",
            None => "VXLAN",
        };
        Ports { senders: Senders::Nodes, what, numbers, has_esp: is_encrypted && by_vxlan }
    }
}

/// Returns a warning for each nftables chain of this machine that drops packets to these ports unless a rule accepts them.
pub(super) fn warnings(Ports { senders, what, numbers, has_esp }: &Ports) -> Vec<String> {
    let open = |name: &str, commands: &str| match senders {
        Senders::Nodes => {
            format!("{name} may drop packets from other nodes; allow {what} and probes: {commands}")
        }
        Senders::Containers(_) => {
            format!("{name} may drop packets from containers; allow {what}: {commands}")
        }
    };
    let addresses = match senders {
        Senders::Nodes => vec![None],
        Senders::Containers(addresses) => addresses.iter().map(Some).collect(),
    };
    let targets = || {
        addresses
            .iter()
            .flat_map(|address| numbers.iter().map(move |(protocol, port)| (*address, protocol, port)))
    };
    let chains = dropping_input_chains().unwrap_or_default().into_iter();
    let commands = |chain: &str| {
        // `icmp` matches only IPv4 packets, even in an `inet` table, so IPv6 needs a separate `icmpv6` rule.
        let echo = [("ip6 ", "icmp"), ("ip ", "icmpv6")]
            .into_iter()
            .filter(|(other, _)| *senders == Senders::Nodes && !chain.starts_with(other));
        let echo = echo.map(|(_, icmp)| format!("{icmp} type echo-request"));
        let ports = targets().filter_map(|(address, protocol, port)| {
            let Some(address) = address else { return Some(format!("{protocol} dport {port}")) };
            let ip = if address.is_ipv4() { "ip " } else { "ip6 " };
            (chain.starts_with(ip) || chain.starts_with("inet "))
                .then(|| format!("{ip}daddr {address} {protocol} dport {port}"))
        });
        let ports = ports.chain(has_esp.then(|| "meta l4proto esp".to_owned()));
        let rules = ports.chain(echo).map(|packets| format!("nft insert rule {chain} {packets} accept; "));
        let rules: String = rules.collect();
        (!rules.is_empty())
            .then(|| format!("{rules}and add them to the file that your rules are loaded from"))
    };
    chains
        .filter_map(|chain| Some(open(&format!("the nftables chain {chain}"), &commands(&chain)?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use tartan_objects::network::ClusterNetwork;

    use super::*;

    /// Returns the node ports for a ClusterNetwork with this JSON `spec`.
    fn of_nodes(spec: &str, is_mesh: bool) -> Ports {
        let kind = r#""apiVersion": "tartan.dev/v1alpha1", "kind": "ClusterNetwork""#;
        let text = format!(r#"{{{kind}, "metadata": {{"name": "a"}}, "spec": {spec}}}"#);
        let network: ClusterNetwork = serde_json::from_str(&text).unwrap();
        Ports::of_nodes(Some(&network.resolve().unwrap()), is_mesh)
    }

    #[test]
    fn encrypted_networks_need_ipsec_and_the_port_of_handshakes() {
        let plain = of_nodes(r#"{"preset": "canal"}"#, false);
        assert!(plain.numbers == [("udp", 8472)] && !plain.has_esp);
        let with_sleeve = of_nodes(r#"{"paths": ["vxlan", "sleeve"]}"#, false);
        assert!(with_sleeve.numbers == [("udp", 8472), ("udp", 8473)] && !with_sleeve.has_esp);
        let mesh = of_nodes(r#"{"preset": "weave"}"#, true);
        assert_eq!(mesh.numbers, [("udp", 8472), ("udp", 8473), ("udp", 8474), ("tcp", 8474)]);
        assert!(mesh.has_esp);
    }
}
