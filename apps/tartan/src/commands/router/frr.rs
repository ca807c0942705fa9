//! Generates the router configuration for FRR.

use tartan_model::{Cidr, Family};

use super::{Group, MAX_PREFIXES, MULTIHOP, PASSWORD, Router};

/// BFD profile with a 200 ms interval. With FRR's default of 300 ms, nodes would need nearly a second to detect a failure.
const BFD: &str = "bfd\n profile tartan\n  transmit-interval 200\n  receive-interval 200\n exit\nexit\n";

pub(super) fn text(router: &Router) -> String {
    let mut text = String::from("! Sessions with the nodes of a Tartan cluster: append this to frr.conf.\n");
    for (family, ranges) in router.families() {
        text += &prefix_lists(family, &ranges);
    }
    if router.groups.iter().any(|group| group.terms.bfd) {
        text += BFD;
    }
    text += &format!("router bgp {}\n", router.asn);
    for (number, group) in (1..).zip(&router.groups) {
        text += &neighbors(&name(number), group);
    }
    for family in Family::ALL {
        let has_routes = router.families().any(|(other, _)| other == family);
        text += &format!(" address-family {family} unicast\n");
        for (number, _) in (1..).zip(&router.groups) {
            text += &address_family_settings(&name(number), family, has_routes);
        }
        text += " exit-address-family\n";
    }
    text + "exit\n"
}

fn name(number: u32) -> String {
    format!("tartan-{number}")
}

/// Returns the prefix lists for one IP family. The router accepts routes within `ranges` from nodes, and announces all other
/// routes to them.
fn prefix_lists(family: Family, ranges: &[Cidr]) -> String {
    let ip = if family == Family::Ipv4 { "ip" } else { "ipv6" };
    let list = |way: &str, number: usize, rule: &str| {
        format!("{ip} prefix-list tartan-{family}-{way} seq {} {rule}\n", 5 * number)
    };
    let mut text = String::new();
    for (number, range) in (1..).zip(ranges) {
        // A host route has no longer prefixes, so it gets no `le` clause.
        let parts =
            if range.length() < family.bits() { format!(" le {}", family.bits()) } else { String::new() };
        text += &list("in", number, &format!("permit {range}{parts}"));
        text += &list("out", number, &format!("deny {range}{parts}"));
    }
    text + &list("out", ranges.len() + 1, "permit any")
}

fn neighbors(group: &str, Group { terms, nodes }: &Group) -> String {
    let mut text = format!(" neighbor {group} peer-group\n");
    let mut set = |setting: &str| text += &format!(" neighbor {group} {setting}\n");
    set(&format!("remote-as {}", terms.node_as));
    // Without `update-source`, FRR restarts BFD once the BGP session is up, which resets that session once.
    set(&format!("update-source {}", terms.router));
    // By default, FRR waits two minutes before it reconnects after a failure.
    set("timers connect 3");
    if terms.password.is_some() {
        set(&format!("password {PASSWORD}"));
    }
    match terms.ttl_security {
        Some(hops) => set(&format!("ttl-security hops {hops}")),
        None if terms.is_multihop && terms.node_as != terms.router_as => set("ebgp-multihop 64"),
        None => {}
    }
    if terms.bfd {
        set("bfd profile tartan");
        set("bfd check-control-plane-failure");
    }
    if terms.ipv4_by_ipv6 {
        set("capability extended-nexthop");
    }
    if terms.is_multihop {
        text = format!(" ! {MULTIHOP}\n{text}");
    }
    if let Some(file) = terms.password_file() {
        text = format!(" ! Replace {PASSWORD}: nodes read it from {}.\n{text}", file.display());
    }
    for (name, address) in nodes {
        text += &format!(" neighbor {address} peer-group {group}\n neighbor {address} description {name}\n");
        if let Some(role) = terms.role {
            text += &format!(" neighbor {address} local-role {role}\n");
        }
    }
    text
}

fn address_family_settings(group: &str, family: Family, has_routes: bool) -> String {
    if !has_routes {
        return format!("  no neighbor {group} activate\n");
    }
    let settings = [
        "activate".to_owned(),
        "next-hop-self".to_owned(),
        format!("prefix-list tartan-{family}-in in"),
        format!("prefix-list tartan-{family}-out out"),
        format!("maximum-prefix {MAX_PREFIXES} restart 1"),
    ];
    settings.map(|setting| format!("  neighbor {group} {setting}\n")).concat()
}
