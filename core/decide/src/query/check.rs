//! Implements CNI CHECK: compares the kernel's state with the desired state of a pod's interface.

use tartan_api::cni::ListedInterface;
use tartan_dataplane::{Key, Link, Route, RouteKind, Row, Rows};
use tartan_model::Attachment;

use crate::{Choice, EndpointChoice, lower, rows_inside_pod};

/// The rows observed in the kernel for one pod interface.
#[derive(Debug, Clone, Copy)]
pub struct ObservedRows<'a> {
    /// The rows in the node's network namespace.
    pub host: &'a Rows,
    /// The rows of the interface in the pod's network namespace.
    pub inside: &'a Rows,
}

/// Returns how the kernel differs from the interface's desired state, and from the `prevResult` that the runtime passed
/// (`listed`). Each difference is one sentence, without the pod's name.
pub fn interface_differences(
    choice: &EndpointChoice,
    observed: ObservedRows<'_>,
    listed: &ListedInterface,
) -> Vec<String> {
    let endpoint = &choice.endpoint;
    if choice.awaits_labels {
        return vec![
            "the pod's interface stays down until its labels are known, because policies depend on them"
                .into(),
        ];
    }
    if !choice.open {
        return vec![format!(
            "the pod's interface is down: network {} was deleted or cannot be used",
            endpoint.network
        )];
    }
    let on_node = lower(&Choice::Endpoint(choice.clone()), None);
    let mut problems = compare(on_node.iter(), observed.host, "the node's interface", None);
    let (inside, name) = (rows_inside_pod(choice), endpoint.interface());
    // Bridged pods that release 0.1.0 added have no static neighbor entry. They resolve their gateway dynamically.
    let is_required =
        |row: &&Row| endpoint.attachment == Attachment::Routed || !matches!(row, Row::Neighbor(_));
    let expected = inside.iter().filter(is_required).filter(|row| is_expected(row, listed));
    problems.extend(compare(expected, observed.inside, "interface", listed.mtu.map(u32::from)));
    if observed.inside.link(name).is_some() {
        problems.extend(prev_result_differences(choice, observed.inside, listed));
    }
    problems
}

/// Returns true if a row must exist in the pod. A route is required only if `prevResult` still lists it, because a
/// later plugin in the chain may have changed the routes. The link route to the gateway is never required, because
/// release 0.1.0 did not create it.
fn is_expected(row: &Row, listed: &ListedInterface) -> bool {
    if matches!(row, Row::Route(Route { kind: RouteKind::Link { .. }, .. })) {
        return false;
    }
    let Row::Route(Route { dst, kind: RouteKind::Via { next_hops }, .. }) = row else { return true };
    let is_next_hop = |gw| next_hops.iter().any(|hop| hop.gateway == gw);
    listed.routes.iter().any(|route| route.dst == *dst && route.gw.is_none_or(is_next_hop))
}

/// Returns the differences between `prevResult` and the interface's MAC address and IP addresses.
fn prev_result_differences(choice: &EndpointChoice, inside: &Rows, listed: &ListedInterface) -> Vec<String> {
    let (name, mac) = (choice.endpoint.interface(), choice.endpoint.mac);
    let wrong_mac = listed.mac.filter(|listed| *listed != mac);
    let wrong_mac =
        wrong_mac.map(|listed| format!("prevResult lists {listed} for {name}, which was added with {mac}"));
    // The addresses that Tartan assigned were already compared as rows.
    let others = listed.addresses.iter().filter(|ip| !choice.endpoint.addresses.contains(&ip.address()));
    let missing = others.filter(|ip| inside.get(&Key::Address(name.clone(), **ip)).is_none());
    let missing = missing.map(|ip| format!("address {ip} on {name}, which prevResult lists, is missing"));
    wrong_mac.into_iter().chain(missing).collect()
}

fn compare<'a>(
    desired: impl Iterator<Item = &'a Row>,
    actual: &Rows,
    link_label: &str,
    mtu: Option<u32>,
) -> Vec<String> {
    let lacks_link = |row: &Row| row.links().any(|link| actual.link(link).is_none());
    // If a link is missing, report only the link, not the addresses and routes on it.
    desired.filter(|row| !lacks_link(row)).flat_map(|row| difference(row, actual, link_label, mtu)).collect()
}

fn difference(desired: &Row, actual: &Rows, link_label: &str, mtu: Option<u32>) -> Vec<String> {
    match (desired, actual.get(&desired.key())) {
        (Row::Link(desired), Some(Row::Link(actual))) => link_differences(desired, actual, link_label, mtu),
        (_, Some(actual)) if desired.matches(actual) => Vec::new(),
        (_, Some(actual)) => vec![format!("found {}, expected {}", describe(actual), describe(desired))],
        (Row::Link(link), None) => vec![format!("{link_label} {} is missing", link.name)],
        (_, None) => vec![format!("{} is missing", describe(desired))],
    }
}

fn link_differences(desired: &Link, actual: &Link, link_label: &str, mtu: Option<u32>) -> Vec<String> {
    let name = &desired.name;
    let mut all = Vec::new();
    if desired.up != actual.up {
        all.push(format!("{link_label} {name} is {}", if actual.up { "up" } else { "down" }));
    }
    if desired.mac != actual.mac {
        all.push(format!("{link_label} {name} has MAC address {}, not {}", actual.mac, desired.mac));
    }
    if desired.mtu != actual.mtu && mtu != Some(actual.mtu.into()) {
        all.push(format!("{link_label} {name} has MTU {}, not {}", actual.mtu, desired.mtu));
    }
    if desired.master != actual.master {
        let port = |link: &Link| link.master.as_ref().map_or("no bridge".into(), |master| master.to_string());
        all.push(format!("{link_label} {name} is a port of {}, not of {}", port(actual), port(desired)));
    }
    if desired.kind != actual.kind {
        all.push(format!("{link_label} {name} has the wrong type"));
    }
    all
}

fn describe(row: &Row) -> String {
    match row {
        Row::Address(address) => format!("address {} on {}", address.address, address.link),
        Row::Neighbor(entry) => format!("neighbor {} at {} on {}", entry.address, entry.mac, entry.link),
        Row::Route(route) => match &route.kind {
            RouteKind::Via { next_hops } => {
                let hops: Vec<String> =
                    next_hops.iter().map(|hop| format!("via {} on {}", hop.gateway, hop.link)).collect();
                format!("route {} {}", route.dst, hops.join(" and "))
            }
            RouteKind::Link { link } => format!("route {} on {link}", route.dst),
            RouteKind::Blackhole | RouteKind::Foreign { .. } => route.to_string(),
        },
        other => other.to_string(),
    }
}
