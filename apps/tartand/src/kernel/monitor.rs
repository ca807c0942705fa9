//! The conditions and metrics of the node's kernel.

use std::collections::{BTreeMap, BTreeSet};

use tartan_dataplane::policy::Direction;
use tartan_dataplane::{Reason, Row, StepError, TABLES};
use tartan_decide::Scope;
use tartan_model::{Attachment, Code, IfName, Interfaces, Severity};
use tartan_reconcile::OutOfSync;

use crate::kernel::{KernelView, RowOwner, describe};
use crate::monitor::{Conditions, Context, Monitored, Report, Samples};

impl Monitored for KernelView {
    fn conditions(&self, cx: &Context<'_>, out: &mut Conditions) {
        let (mut policy, mut learned, mut rest) = (Vec::new(), Vec::new(), Vec::new());
        for (owner, missing) in self.all_out_of_sync() {
            match owner {
                RowOwner::Scope(_) if matches!(missing.row, Row::Policy(_)) => policy.push(missing),
                // Pods have a separate condition. If IPsec fails, encrypted traffic uses the userspace tunnel.
                RowOwner::Scope(Scope::Endpoint(_)) | RowOwner::Ipsec(_) => {}
                RowOwner::Scope(_) => rest.push(missing),
                RowOwner::Rib(_) => learned.push(missing),
            }
        }
        missing_rows(rest, out);
        if let Some(first) = policy.first() {
            let (count, cause) = (policy.len(), describe(first));
            let message =
                format!("policies are not fully enforced ({count} kernel entries out of sync): {cause}");
            out.push(Report::new(Code::PolicyNotInForce, message).counting(count));
        }
        if let Some((first, more)) = learned.split_first() {
            let message = match more.len() {
                0 => describe(first),
                more => format!("{}; and {more} more learned routes: tartan routes", describe(first)),
            };
            out.push(Report::new(Code::LearnedRouteNotInstalled, message).counting(learned.len()));
        }
        out.add_each(Code::RemovalFailed, self.rows.failed_removals());
        if let Some(cause) = self.datapath.failure() {
            let effect = "pods on other nodes may be unreachable over VXLAN";
            out.add(Code::DatapathFailed, format!("Open vSwitch: {cause}; {effect}"));
        }
        self.foreign_rules.conditions(cx, out);
        unfiltered_bridges(self, cx, out);
        incomplete_host_network(cx, out);
        for (message, cuts) in &self.other_routes.messages {
            out.push(Report::new(Code::OtherRouteWins, message).cutting(cuts.clone()));
        }
        for pool in cx.world.networks.iter().flat_map(|network| network.ranges()) {
            if let Some(route) = self.covered_routes.iter().find(|it| it.dst != pool && it.dst.covers(&pool))
            {
                let message = format!(
                    "pool {pool} overlaps this machine's route to {route}, so hosts in {pool} are unreachable from here; if there \
                     are any, change `pools` of the network"
                );
                out.add(Code::PoolOverlapsRoute, message);
            }
        }
    }

    fn metrics(&self, cx: &Context<'_>, out: &mut Samples) {
        let counters = self.counters();
        for table in TABLES {
            let repairs = counters.repairs.get(table).copied().unwrap_or(0);
            out.counter(
                "repairs",
                "Kernel objects restored after another program changed them",
                &[("table", &table)],
                repairs,
            );
        }
        out.counter("kernel_errors", "Kernel requests that were rejected or failed", &[], counters.errors);
        out.counter("kernel_notices", "Changes that the kernel reported", &[], counters.notices);
        out.counter("kernel_notices_lost", "Netlink notification overflows", &[], counters.lost);
        for reason in Reason::ALL {
            let by_interface = self.denied.as_ref().ok().map(|all| {
                let mut sums = BTreeMap::new();
                for denied in all.iter().filter(|denied| denied.reason == reason) {
                    *sums.entry(denied.interface.to_string()).or_default() += denied.packets;
                }
                sums
            });
            let total = out.total(format!("guard {reason}"), by_interface);
            out.counter(
                "denied_packets",
                "Packets dropped by the anti-spoofing guards",
                &[("reason", &reason)],
                total,
            );
        }
        for direction in [Some(Direction::Ingress), Some(Direction::Egress), None] {
            let label = direction.map_or_else(|| "none".into(), |direction| direction.to_string());
            let counted = self.denied_by_policies.iter().find(|(of, _)| *of == direction);
            let total = out.total(
                format!("policy {label}"),
                counted.map(|(_, packets)| [(String::new(), *packets)].into()),
            );
            out.counter(
                "policy_denied_packets",
                "Packets denied by policies",
                &[("direction", &label)],
                total,
            );
        }
        self.fast_path.metrics(cx, out);
    }
}

/// Reports kernel objects that are out of sync, grouped to keep the list short. A missing device is reported instead of
/// the objects that depend on it. Objects that fail on one device for the same reason share a report.
fn missing_rows(rows: Vec<OutOfSync>, out: &mut Conditions) {
    let no_ipv6 = StepError::NoIpv6.to_string();
    let (of_ipv6, rows): (Vec<_>, Vec<_>) =
        rows.into_iter().partition(|row| row.reason.as_ref() == Some(&no_ipv6));
    // If the ruleset failed, report only that: its set elements and the links that wait for it are missing as a result.
    let cause = rows.iter().find(|it| matches!(it.row, Row::Ruleset(_)) && it.reason.is_some()).cloned();
    let rows = cause.map_or(rows, |ruleset| vec![ruleset]);
    let link_of = |missing: &OutOfSync| match &missing.row {
        Row::Link(link) => Some(link.name.clone()),
        _ => None,
    };
    let links: BTreeSet<IfName> = rows.iter().filter_map(link_of).collect();
    let mut groups: BTreeMap<(String, Option<String>), (OutOfSync, usize)> = BTreeMap::new();
    for missing in rows {
        let device = link_of(&missing).or_else(|| missing.row.links().next().cloned());
        let is_device_missing = device.as_ref().is_some_and(|link| links.contains(link));
        let reason = missing.reason.clone().filter(|_| !is_device_missing);
        let place = device.map_or_else(|| missing.row.to_string(), |link| link.to_string());
        let (first, count) = groups.entry((place, reason)).or_insert_with(|| (missing.clone(), 0));
        *count += 1;
        if matches!(missing.row, Row::Link(_)) {
            *first = missing;
        }
    }
    for (first, count) in groups.into_values() {
        let message = match count {
            1 => describe(&first),
            _ => format!("{}; and {} more on the same device", describe(&first), count - 1),
        };
        out.push(Report::new(Code::KernelOutOfSync, message).counting(count));
    }
    out.push(Report::new(Code::KernelOutOfSync, no_ipv6).counting(of_ipv6.len()));
}

fn incomplete_host_network(cx: &Context<'_>, out: &mut Conditions) {
    let host = cx.world.local.host();
    if let Some(error) = &host.advertisement_failure {
        let message = format!(
            "cannot set accept_ra to 2 ({error}), so this host may lose its IPv6 routes; set it in sysctl.conf"
        );
        out.add(Code::HostNetworkIncomplete, message);
    }
    let addresses = host.omitted_addresses();
    if addresses > 0 {
        let message = format!(
            "this node publishes only {} of its addresses, so a Service or an EgressGateway can take one of the other \
             {addresses}; keep them out of LoadBalancer pools",
            Interfaces::MAX_ADDRESSES
        );
        out.add(Code::HostNetworkIncomplete, message);
    }
    if host.omitted_routes > 0 && cx.world.gateways.depends_on_routes() {
        let message = format!(
            "this node has too many routes, so egress gateways ignore {} of them when they choose a source address; \
             combine the routes, or set `addresses` in the EgressGateways",
            host.omitted_routes
        );
        out.add(Code::HostNetworkIncomplete, message);
    }
}

/// Reports networks with bridged pods if packets within a bridge bypass netfilter's IP hooks.
fn unfiltered_bridges(kernel: &KernelView, cx: &Context<'_>, out: &mut Conditions) {
    let bridged = cx.world.networks.iter().filter(|network| network.attachment == Attachment::Bridge);
    for network in bridged.filter(|_| !kernel.filters_bridged_packets) {
        let (how, severity) = if network.policy {
            ("", Severity::Unhealthy)
        } else {
            (" through a Service", Severity::Warning)
        };
        let message = format!(
            "network {}: its pods on this node cannot reach each other{how} without the kernel module br_netfilter: modprobe br_netfilter",
            network.name
        );
        out.push(Report::new(Code::BridgeFilterMissing, message).at(severity));
    }
}
