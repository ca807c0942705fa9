//! Formats the output of `tartan explain`.

use std::net::IpAddr;

use tartan_api::explain::{Explain, Explanation, Layer, Party, RuleName, Verdict};
use tartan_api::verb::{BgpRouteRow, RouteRow};

use super::denied::kind;
use super::{clean, flowed, some, weighted};
use crate::output::terminal::Tone;

/// Explains step by step why a connection is allowed or denied. `unused` is a BGP route to the server that was received but is
/// not used.
pub(crate) fn explanation(asked: &Explain, told: &Explanation, unused: Option<&BgpRouteRow>) -> String {
    let verdict = match told.verdict {
        Verdict::Allow if told.works() => Tone::Good.paint("allowed"),
        Verdict::Allow => Tone::Bad.paint("allowed, but packets are lost"),
        Verdict::Deny => Tone::Bad.paint("denied"),
    };
    let port = match (asked.source_port, asked.icmp) {
        (Some(client), _) => format!(" port {} from port {client}", asked.port),
        (None, Some((kind, code))) => format!(" type {kind} code {code}"),
        (None, None) if asked.protocol.has_ports() => format!(" port {}", asked.port),
        (None, None) => String::new(),
    };
    let request = asked.http.as_ref().map_or(String::new(), |request| format!(", {request}"));
    let end = |party: &Party, address| match party {
        Party::Address(typed) if *typed == address => party.to_string(),
        Party::Name(name) if IpAddr::is_unspecified(&address) => name.to_string(),
        _ => format!("{party} ({address})"),
    };
    let (client, server) = (end(&asked.source, told.from), end(&asked.destination, told.to));
    let mut text =
        format!("{verdict}: {client} to {server}, {}{port}{request}\n{}\n", asked.protocol, told.reason);
    text.extend(told.service_mesh.iter().map(|way| format!("Istio carries it {way}\n")));
    if !told.calls.is_empty() {
        text.push_str(&format!("allowed for these requests only: {}\n", told.calls.join(", ")));
    }
    if told.layer == Some(Layer::Proxy) {
        text.push_str("enforced by the server's proxy\n");
    }
    text.extend(told.problem.iter().map(|problem| format!("{}\n", clean(problem))));
    for step in &told.steps {
        let http = if step.asks_http { "  checks HTTP requests" } else { "" };
        let rule = rule(&step.rule);
        text.push_str(&format!("  {:<7}  {:<5}  {rule}{http}\n", step.direction, step.verdict));
        if let Some((index, mismatch)) = step.rule.index.zip(step.mismatch.as_ref()) {
            text.push_str(&format!("    rule {index} {}\n", clean(mismatch)));
        }
    }
    let mtu = told.mtu.map_or(String::new(), |mtu| format!(", MTU {mtu}"));
    let encrypted = if told.sealed { "encrypted" } else { "not encrypted" };
    text.extend(told.path.map(|path| format!("path {path}, {encrypted}{mtu}\n")));
    if told.fast_path {
        text.push_str("fast path: this node caches the connection once it is established\n");
    }
    if let Some(route) = &told.route {
        let mtu = if told.path.is_none() { mtu } else { String::new() };
        text.push_str(&format!("route {}{mtu}\n", learned(route)));
    }
    let unused = unused.map(|BgpRouteRow { prefix, peer, reason, .. }| {
        format!("route {prefix} from bgp {peer} is not used: {}", some(reason.as_ref()))
    });
    text.extend(unused.or_else(|| told.hint.clone()).map(|hint| clean(&hint) + "\n"));
    if let Some(probe) = &told.probe {
        let tone = if probe.differs { Tone::Bad } else { Tone::Good };
        text.push_str(&format!("{} {}\n", tone.paint("probe:"), probe.message));
    }
    flowed(&text)
}

/// Describes a learned route: its destination, its next hops, and where it was learned.
fn learned(route: &RouteRow) -> String {
    let hops: Vec<String> =
        route.next_hops.iter().map(|hop| format!("{} dev {}", weighted(hop), hop.dev)).collect();
    let from = match route.sources.as_slice() {
        // An agent that has just started does not know yet which peer announces the route.
        [] => String::from("earlier"),
        sources => format!("from {}", sources.join(", ")),
    };
    format!("{} via {}, learned {from}", route.dst, hops.join(", "))
}

fn rule(rule: &RuleName) -> String {
    let namespace = rule.namespace.as_ref().map_or(String::new(), |namespace| format!("{namespace}/"));
    let which = rule.index.map_or("no rule matches".into(), |index| format!("rule {index}"));
    // The file name is untrusted: the author of an object can set it to any text.
    let source = rule.source.as_ref();
    let source = source.map_or(String::new(), |place| format!("  ({}:{})", clean(&place.file), place.line));
    format!("{} {namespace}{}, {which}{source}", kind(rule), rule.name)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn asked(destination: &str, port: u16) -> Explain {
        Explain {
            source: "web".parse().unwrap(),
            destination: destination.parse().unwrap(),
            port,
            protocol: "tcp".parse().unwrap(),
            family: None,
            source_port: None,
            icmp: None,
            http: None,
        }
    }

    #[test]
    fn an_explanation_names_the_learned_route_and_what_is_wrong_with_it() {
        let asked = asked("198.51.100.7", 80);
        let mut told: Explanation = serde_json::from_value(json!({
            "from": "10.7.0.2", "to": "198.51.100.7", "verdict": "allow", "steps": [], "sealed": false,
            "mtu": 1500, "reason": "no policy is about either end",
            "route": {
                "dst": "198.51.100.0/24", "via": "192.0.2.254", "dev": "eth0", "purpose": "learned",
                "installed": true, "next_hops": [{"gateway": "192.0.2.254", "dev": "eth0", "weight": 1}],
                "sources": ["bgp 192.0.2.254"]
            }
        }))
        .unwrap();
        let text = explanation(&asked, &told, None);
        assert!(text.starts_with("allowed: pod default/web (10.7.0.2)"), "{text}");
        let end = "route 198.51.100.0/24 via 192.0.2.254 dev eth0, learned from bgp 192.0.2.254, MTU 1500\n";
        assert!(text.ends_with(end), "{text}");
        told.problem = Some("node n2: no answer".into());
        let text = explanation(&asked, &told, None);
        assert!(text.starts_with("allowed, but packets are lost: pod"), "{text}");
        assert!(text.contains("\nnode n2: no answer\n"), "{text}");
    }

    #[test]
    fn an_explanation_says_whether_packets_are_encrypted() {
        for (sealed, end) in [(true, "path sleeve, encrypted\n"), (false, "path sleeve, not encrypted\n")] {
            let told: Explanation = serde_json::from_value(json!({
                "from": "10.7.0.2", "to": "10.7.1.2", "verdict": "allow", "steps": [], "sealed": sealed,
                "mtu": null, "reason": "no policy is about either end", "path": "sleeve",
            }))
            .unwrap();
            let text = explanation(&asked("shop/orders", 80), &told, None);
            assert!(text.ends_with(&format!("\n{end}")), "{text}");
        }
    }

    #[test]
    fn requests_that_are_allowed_are_listed() {
        let mut asked = asked("shop/orders", 8443);
        let told = |verdict: &str, calls: &[&str]| -> Explanation {
            let rule = json!({"kind": "GlobalNetworkPolicy", "apiVersion": "projectcalico.org/v3",
                "namespace": null, "name": "orders", "index": 0, "source": null});
            let step = json!({"direction": "ingress", "verdict": "none", "rule": rule, "asks_http": true});
            serde_json::from_value(json!({
                "from": "10.7.0.2", "to": "10.7.0.3", "verdict": verdict, "steps": [step], "sealed": false,
                "mtu": null, "reason": "by rule 0", "calls": calls, "layer": "proxy",
            }))
            .unwrap()
        };
        let text = explanation(&asked, &told("allow", &["GET /api/**", "POST /orders"]), None);
        let expected = "allowed: pod default/web (10.7.0.2) to pod shop/orders (10.7.0.3), tcp port 8443\n\
            by rule 0\nallowed for these requests only: GET /api/**, POST /orders\nenforced by the server's proxy\n\
            \x20 ingress  none   GlobalNetworkPolicy orders, rule 0  checks HTTP requests\n";
        assert_eq!(text, expected);
        asked.http = "DELETE /api".parse().ok();
        let text = explanation(&asked, &told("deny", &[]), None);
        assert!(text.lines().next().unwrap().ends_with("tcp port 8443, DELETE /api"), "{text}");
    }
}
