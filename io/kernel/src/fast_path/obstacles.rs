//! Finds other programs' filters outside nftables that cached packets would bypass. The kernel reports only changes of tc.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::LinkAttribute;
use tartan_dataplane::LinkKind;
use tartan_model::Family;

use crate::message::link_by_index;
use crate::read::Links;
use crate::{KernelError, Request, Rtnl, sys, tc};

/// Other programs' rules and hooks that must see packets which the cache would take from them. Each text names one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Obstacles {
    /// Keeps the cache off.
    pub for_pods: Option<String>,
    /// Concerns only outer VXLAN packets, which the cache then leaves to the kernel.
    pub for_tunnels: Option<String>,
}

impl Obstacles {
    pub(crate) fn or(self, other: Obstacles) -> Obstacles {
        Obstacles {
            for_pods: self.for_pods.or(other.for_pods),
            for_tunnels: self.for_tunnels.or(other.for_tunnels),
        }
    }
}

/// Looks for rules of iptables-legacy in the calling thread's network namespace. They are not decoded, so all count.
pub(crate) fn in_legacy_tables() -> Result<Obstacles, KernelError> {
    const HOOKS: [&str; 5] = ["PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING"];
    let mut found = Obstacles::default();
    for (family, prefix) in [(Family::Ipv4, "ip"), (Family::Ipv6, "ip6")] {
        // The file is missing until the kernel module is loaded. Asking for a table that it does not list would create it.
        let names =
            fs::read_to_string(format!("/proc/thread-self/net/{prefix}_tables_names")).unwrap_or_default();
        for table in names.lines().filter(|table| *table != "nat") {
            let has_rules = sys::legacy_chains_with_rules(family, table).map_err(KernelError::Io)?;
            for (chain, _) in HOOKS.into_iter().zip(has_rules).filter(|(_, has_rules)| *has_rules) {
                let text = format!("chain {chain} of table {table} has rules of {prefix}tables-legacy");
                if !matches!(chain, "INPUT" | "OUTPUT") {
                    found.for_pods.get_or_insert(text);
                } else if family == Family::Ipv4 {
                    found.for_tunnels.get_or_insert(text);
                }
            }
        }
    }
    Ok(found)
}

/// Looks for tcx programs on Tartan's links, and for qdiscs and filters of its bridges.
pub(crate) fn on_links(
    rtnl: &mut Rtnl,
    links: &Links,
    plain_bridges: &mut BTreeSet<u32>,
) -> Result<Option<String>, KernelError> {
    for (name, index) in links.indexes().filter(|(_, index)| links.ours(*index).is_some()) {
        if tartan_bpf::has_foreign_tcx_program(index) {
            return Ok(Some(format!("{name} has another program's tcx program")));
        }
        if links.summary(index).is_none_or(|link| link.kind != Some(LinkKind::Bridge)) {
            continue;
        }
        if !plain_bridges.contains(&index) {
            if has_root_qdisc(rtnl, index) || !tc::filters(rtnl, index)?.is_empty() {
                return Ok(Some(format!("the bridge {name} has a qdisc or a tc filter")));
            }
            plain_bridges.insert(index);
        }
        // Asking for the rules of ebtables-legacy would load its modules.
        let is_loaded = |table: &str| Path::new(&format!("/sys/module/ebtable_{table}/initstate")).exists();
        if ["filter", "nat", "broute"].into_iter().any(is_loaded) {
            return Ok(Some(format!("the bridge {name} may have rules of ebtables-legacy")));
        }
    }
    Ok(None)
}

fn has_root_qdisc(rtnl: &mut Rtnl, link: u32) -> bool {
    let mut has_qdisc = false;
    rtnl.exchange(vec![Request::new(RouteNetlinkMessage::GetLink(link_by_index(link)), 0)], |_, message| {
        if let Ok(RouteNetlinkMessage::NewLink(link)) = message.parse() {
            let is_queue = |kind: &str| !matches!(kind, "noqueue" | "noop");
            has_qdisc =
                link.attributes.iter().any(|it| matches!(it, LinkAttribute::Qdisc(kind) if is_queue(kind)));
        }
    });
    has_qdisc
}
