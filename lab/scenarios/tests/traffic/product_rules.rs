//! Models of the iptables rules that kube-proxy, flannel and Calico apply to traffic between pods.
//!
//! Chains that such traffic never enters are empty or omitted. Prefixes replace ipsets, which favors the models.

use std::collections::{BTreeMap, BTreeSet};

use tartan_model::{Cidr, Family};

use crate::stand_in::inside;

/// The number of Services. A new connection is compared with each of them.
pub(crate) const SERVICES: u128 = 20;
const ESTABLISHED: &str = "-m conntrack --ctstate RELATED,ESTABLISHED";
const NEW: &str = "-m conntrack --ctstate NEW";
const INVALID: &str = "-m conntrack --ctstate INVALID";
/// Calico's mark for a packet that a policy has accepted.
const ACCEPTED: &str = "-m mark --mark 0x10000/0x10000";
const ACCEPT: &str = "-j MARK --set-xmark 0x10000/0x10000";
const RESET_MARKS: &str = "-j MARK --set-xmark 0x0/0xf0000";

/// The rules of one node, by table.
pub(crate) struct Rules {
    family: Family,
    tables: BTreeMap<&'static str, Vec<String>>,
}

impl Rules {
    pub(crate) fn new(family: Family) -> Rules {
        Rules { family, tables: BTreeMap::new() }
    }

    fn add(&mut self, table: &'static str, rules: &str) {
        self.tables.entry(table).or_default().extend(rules.lines().map(|rule| rule.trim().to_owned()));
    }

    pub(crate) fn with_kube_proxy(mut self) -> Rules {
        let range = if self.family == Family::Ipv4 { "10.96.0.0/24" } else { "fd00:96::/112" };
        for number in 1..=SERVICES {
            let address = range.parse::<Cidr>().unwrap().nth(number).unwrap();
            self.add("nat", &format!("KUBE-SERVICES -d {address} -p tcp --dport 443 -j KUBE-SVC-{number}"));
        }
        self.add(
            "nat",
            "KUBE-SERVICES -m addrtype --dst-type LOCAL -j KUBE-NODEPORTS
             PREROUTING -j KUBE-SERVICES
             OUTPUT -j KUBE-SERVICES
             POSTROUTING -j KUBE-POSTROUTING
             KUBE-POSTROUTING -m mark ! --mark 0x4000/0x4000 -j RETURN
             KUBE-POSTROUTING -j MASQUERADE",
        );
        let filter = format!(
            "FORWARD {NEW} -j KUBE-PROXY-FIREWALL
             FORWARD -j KUBE-FORWARD
             FORWARD {NEW} -j KUBE-SERVICES
             FORWARD {NEW} -j KUBE-EXTERNAL-SERVICES
             KUBE-FORWARD {INVALID} -j DROP
             KUBE-FORWARD -m mark --mark 0x4000/0x4000 -j ACCEPT
             KUBE-FORWARD {ESTABLISHED} -j ACCEPT
             INPUT {NEW} -j KUBE-PROXY-FIREWALL
             INPUT -j KUBE-NODEPORTS
             INPUT {NEW} -j KUBE-EXTERNAL-SERVICES
             INPUT -j KUBE-FIREWALL
             OUTPUT {NEW} -j KUBE-PROXY-FIREWALL
             OUTPUT {NEW} -j KUBE-SERVICES
             OUTPUT -j KUBE-FIREWALL"
        );
        self.add("filter", &filter);
        self
    }

    pub(crate) fn with_flannel(mut self, pool: Cidr, block: Cidr) -> Rules {
        let nat = format!(
            "POSTROUTING -j FLANNEL-POSTRTG
             FLANNEL-POSTRTG -m mark --mark 0x4000/0x4000 -j RETURN
             FLANNEL-POSTRTG -s {block} -d {pool} -j RETURN
             FLANNEL-POSTRTG -s {pool} -d {block} -j RETURN
             FLANNEL-POSTRTG -s {pool} -j MASQUERADE"
        );
        self.add("nat", &nat);
        self.add("filter", &format!("FORWARD -j FLANNEL-FWD\nFLANNEL-FWD -s {pool} -j ACCEPT"));
        self
    }

    /// Adds the rules for one pod behind the link `pod`, whose ingress policy allows the pool.
    pub(crate) fn with_calico(mut self, pool: Cidr) -> Rules {
        for (table, hook) in [
            ("raw", "PREROUTING"),
            ("raw", "OUTPUT"),
            ("mangle", "PREROUTING"),
            ("mangle", "POSTROUTING"),
            ("nat", "PREROUTING"),
            ("nat", "OUTPUT"),
            ("nat", "POSTROUTING"),
            ("filter", "INPUT"),
            ("filter", "FORWARD"),
            ("filter", "OUTPUT"),
        ] {
            self.add(table, &format!("{hook} -j cali-{hook}"));
        }
        let raw = format!(
            "cali-PREROUTING {RESET_MARKS}
             cali-PREROUTING -i pod -j MARK --set-xmark 0x40000/0x40000
             cali-PREROUTING -m mark --mark 0x40000/0x40000 -m rpfilter --validmark --invert -j DROP
             cali-PREROUTING -m mark --mark 0x0/0x40000 -j cali-from-host-endpoint
             cali-PREROUTING {ACCEPTED} -j ACCEPT
             cali-OUTPUT {RESET_MARKS}
             cali-OUTPUT -j cali-to-host-endpoint
             cali-OUTPUT {ACCEPTED} -j ACCEPT"
        );
        let mangle = format!(
            "cali-PREROUTING {ESTABLISHED} -j ACCEPT
             cali-PREROUTING {ACCEPTED} -j ACCEPT
             cali-PREROUTING -j cali-from-host-endpoint
             cali-POSTROUTING {ACCEPTED} -j RETURN
             cali-POSTROUTING {RESET_MARKS}
             cali-POSTROUTING -m conntrack --ctstate DNAT -j cali-to-host-endpoint"
        );
        let nat = format!(
            "cali-PREROUTING -j cali-fip-dnat
             cali-OUTPUT -j cali-fip-dnat
             cali-POSTROUTING -j cali-fip-snat
             cali-POSTROUTING -j cali-nat-outgoing
             cali-nat-outgoing -s {pool} ! -d {pool} -j MASQUERADE"
        );
        let filter = format!(
            "cali-FORWARD {RESET_MARKS}
             cali-FORWARD -m mark --mark 0x0/0x10000 -j cali-from-hep-forward
             cali-FORWARD -i pod -j cali-from-wl-dispatch
             cali-FORWARD -o pod -j cali-to-wl-dispatch
             cali-FORWARD -j cali-to-hep-forward
             cali-FORWARD -j cali-cidr-block
             cali-from-wl-dispatch -i pod -g cali-fw-pod
             cali-to-wl-dispatch -o pod -g cali-tw-pod
             cali-pro-default {ACCEPT}
             cali-pi-pods -s {pool} {ACCEPT}
             cali-INPUT -i pod -j ACCEPT
             cali-INPUT {ACCEPTED} -j ACCEPT
             cali-INPUT {RESET_MARKS}
             cali-INPUT -j cali-from-host-endpoint
             cali-OUTPUT {ACCEPTED} -j ACCEPT
             cali-OUTPUT -o pod -j RETURN
             cali-OUTPUT {RESET_MARKS}
             cali-OUTPUT -j cali-to-host-endpoint"
        );
        for (table, rules) in [("raw", raw), ("mangle", mangle), ("nat", nat), ("filter", filter)] {
            self.add(table, &rules);
        }
        for (chain, policy) in [("cali-fw-pod", "cali-pro-default"), ("cali-tw-pod", "cali-pi-pods")] {
            let endpoint = format!(
                "{chain} {ESTABLISHED} -j ACCEPT
                 {chain} {INVALID} -j DROP
                 {chain} -j MARK --set-xmark 0x0/0x30000
                 {chain} -j {policy}
                 {chain} {ACCEPTED} -j RETURN
                 {chain} -j DROP"
            );
            self.add("filter", &endpoint);
        }
        self
    }

    /// Exempts the outer packets of a tunnel from conntrack, as Calico does for its own VXLAN device.
    pub(crate) fn with_untracked_port(mut self, port: u16) -> Rules {
        for hook in ["PREROUTING", "OUTPUT"] {
            self.add("raw", &format!("{hook} -p udp --dport {port} -j CT --notrack"));
        }
        self
    }

    pub(crate) fn install(&self, netns: &str) {
        let mut lines = Vec::new();
        for (table, rules) in &self.tables {
            let is_chain = |word: &&str| ["KUBE-", "FLANNEL-", "cali-"].iter().any(|it| word.starts_with(it));
            let chains: BTreeSet<&str> = rules.iter().flat_map(|it| it.split(' ')).filter(is_chain).collect();
            lines.push(format!("*{table}"));
            lines.extend(chains.iter().map(|chain| format!(":{chain} - [0:0]")));
            lines.extend(rules.iter().map(|rule| format!("-A {rule}")));
            lines.push("COMMIT\n".into());
        }
        let program =
            if self.family == Family::Ipv4 { "iptables-nft-restore" } else { "ip6tables-nft-restore" };
        inside(netns, &[program, "--noflush"], &lines.join("\n"));
    }
}
