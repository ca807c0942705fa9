//! The numbers that Tartan takes from spaces which it shares with other programs: mark bits, netfilter hook priorities,
//! route metrics, routing rules and routing tables. `docs/reference` promises the ranges.

use std::ops::RangeInclusive;

/// The priorities of Tartan's routing rules, and the IDs of its routing tables.
pub const ROUTING: RangeInclusive<u32> = 8400..=8499;
/// The tables among [`ROUTING`] that route the replies of load balancers.
pub const REPLY_TABLES: RangeInclusive<u32> = 8496..=8499;

/// Bits of the packet mark. Tartan's rules neither read nor write the conntrack mark.
pub mod mark {
    /// The IP hooks have seen this bridged frame, so policies were applied to it.
    pub const SEEN: u32 = 0x0100_0000;
    /// Marks a packet that Tartan's rule in Docker's table must accept.
    pub const PASSING: u32 = 0x0200_0000;
    /// An untracked or pre-DNAT policy allowed the packet.
    pub const ALLOWED_EARLY: u32 = 0x0400_0000;
    /// A policy tier's chain allowed the connection.
    pub const TIER_ALLOWED: u32 = 0x0800_0000;
    /// The frame is not addressed to its receiver, and its priority holds the receiver's tag.
    pub const STRAY: u32 = 0x1000_0000;
    /// The packet must leave the cluster through an egress gateway.
    pub const EGRESS: u32 = 0x2000_0000;
    /// The packet is a load balancer's reply that is about to be routed.
    pub const REPLY: u32 = 0x4000_0000;
}

/// Priorities of base chains, lowest first. For comparison, conntrack runs at -200, DNAT at -100, most firewalls at 0
/// to 10, and SNAT at 100 (linux/netfilter_ipv4.h, `enum nf_ip_hook_priorities`).
pub mod priority {
    /// Takes the agent's messages about learned addresses before any other rule sees them.
    pub const LEARNED_ADDRESSES: i32 = -501;
    pub const LOOKUP_MESSAGES: i32 = -500;
    /// Restores the source port of the name server's replies before any other rule sees them.
    pub const NAME_SERVER_REPLIES: i32 = -450;
    /// Anti-spoofing and isolation. Fragments are not reassembled yet, but are useless without the first one.
    pub const GUARDS: i32 = -350;
    /// Keeps the packets that policies evaluate tracked, before another program's `NOTRACK` rule sees them.
    pub const KEEP_TRACKED: i32 = -310;
    /// Exempts tunnel packets from conntrack (`NF_IP_PRI_RAW`).
    pub const TUNNEL_NOTRACK: i32 = -300;
    /// Records DNS queries after the guards, and before DNAT.
    pub const LOOKUP_QUERIES: i32 = -295;
    pub const HOST_POLICY_UNTRACKED: i32 = -290;
    /// Marks this host's own replies. The next chain removes the mark from all replies, before any filter sees them.
    pub const OWN_REPLY_MARK: i32 = -160;
    pub const REPLY_UNMARK: i32 = -159;
    /// Host policies run after conntrack and the table `mangle`, and before any translation on the same hook.
    pub const HOST_POLICY_BEFORE_NAT: i32 = -140;
    /// DNS redirection runs before the DNAT of Docker and of host ports, because the first DNAT rule that matches wins.
    pub const NAME_SERVER_DNAT: i32 = -110;
    /// The DNAT of Services runs before kube-proxy's, so that a takeover is complete at once.
    pub const SERVICES: i32 = -105;
    /// Host port DNAT runs after kube-proxy's DNAT, so that a Service with the same port wins (CVE-2019-9946).
    pub const HOST_PORTS: i32 = -99;
    /// Handles connections to Service addresses that no DNAT rule has taken.
    pub const UNUSED_SERVICES: i32 = -95;
    /// Marks packets for an egress gateway once DNAT has settled their destination.
    pub const EGRESS_STEERING: i32 = -90;
    pub const HOST_POLICY_FORWARD: i32 = -10;
    pub const BEFORE_FIREWALLS: i32 = -5;
    pub const POD_POLICY: i32 = 0;
    /// In the family `bridge`, after br_netfilter has passed the frame to the IP hooks
    /// (net/bridge/br_netfilter_hooks.c, `br_nf_ops`: -1, or 0 on newer kernels). At equal priority, the hook that
    /// registered last would run first.
    pub const AFTER_BRIDGE_NETFILTER: i32 = 1;
    pub const HOST_POLICY_OUTPUT: i32 = 10;
    pub const EGRESS_BEFORE_NAT: i32 = 80;
    /// An egress gateway's SNAT takes precedence over all masquerading.
    pub const EGRESS_SOURCE_NAT: i32 = 90;
    /// Decides whether a connection to a Service is masqueraded, before other rules can.
    pub const SERVICE_SOURCE_NAT: i32 = 95;
    /// Masquerading has kube-proxy's priority. Whichever translates a connection first chooses the same
    /// address.
    pub const SOURCE_NAT: i32 = 100;
    pub const AFTER_FIREWALLS: i32 = 105;
    /// Limits forwarding last, so that other programs can still reject a packet, as kube-proxy does for a Service without
    /// endpoints.
    pub const EXPOSURE: i32 = 106;
    /// Pod policies on input run after IPVS (net/netfilter/ipvs/ip_vs_core.c, `ip_vs_ops4`). Packets that IPVS forwards
    /// are evaluated on output instead, when their backend is known.
    pub const POD_POLICY_INPUT: i32 = 110;
    pub const HOST_POLICY_INPUT: i32 = 120;
    /// Takes DNS answers after NAT has restored the address that the pod asked.
    pub const LOOKUP_ANSWERS: i32 = 200;
    /// Marks forwarded replies after the reverse path filters of firewalls, which read the mark.
    pub const REPLY_MARK: i32 = 250;
    /// Checks the source of packets for an egress gateway after all NAT.
    pub const EGRESS_GUARD: i32 = 300;
    /// Marks bridged frames after other programs' rules, which may overwrite the whole mark.
    pub const FRAMES_SEEN: i32 = 900;
    /// Changes the port of DNS queries after every filter has seen port 53.
    pub const NAME_SERVER_QUERIES: i32 = 1000;
}

/// Metrics of routes. Routes to pods and peers have the kernel's default, and take precedence over all of these.
pub mod metric {
    /// Routes that cover a whole block or pool.
    pub const FALLBACK: u32 = 8400;
    /// Routes over a path that loses packets. Only probes use them, unless the selected path's device disappears.
    pub const RETRIED_DIRECT: u32 = 8410;
    pub const RETRIED_VXLAN: u32 = 8411;
    pub const RETRIED_WIREGUARD: u32 = 8412;
    /// Routes that were learned through BGP.
    pub const LEARNED: u32 = 8450;
    /// Routes to the addresses of Services. No packet takes them, because it is translated or dropped first.
    pub const SERVICES: u32 = 8480;
    /// The route that carries traffic while an IPv6 route is deleted and added again.
    pub const TEMPORARY: u32 = 8499;
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    /// Returns the values of all constants in a module of this file, so that a new one cannot be left out.
    fn values(module: &str) -> Vec<(&'static str, i64)> {
        let (_, text) = include_str!("reserved.rs").split_once(&format!("pub mod {module} {{")).unwrap();
        let constants = text.split_once("\n}").unwrap().0.split("pub const ").skip(1);
        let parse = |constant: &'static str| {
            let number = constant.split_once("= ").unwrap().1.split_once(';').unwrap().0.replace('_', "");
            let value = number.strip_prefix("0x").map_or(number.parse(), |hex| i64::from_str_radix(hex, 16));
            (constant.split_once(':').unwrap().0, value.unwrap())
        };
        constants.map(parse).collect()
    }

    #[test]
    fn no_number_is_used_twice_or_is_outside_its_promised_range() {
        for module in ["mark", "priority", "metric"] {
            let all = values(module);
            let distinct: BTreeSet<i64> = all.iter().map(|(_, value)| *value).collect();
            assert!(all.len() >= 5 && distinct.len() == all.len(), "{all:?}");
        }
        for (name, bit) in values("mark") {
            assert!(bit.count_ones() == 1 && bit & !0x7f00_0000 == 0, "{name}");
        }
        assert!(values("metric").iter().all(|(_, metric)| (8400..=8499).contains(metric)));
    }
}
