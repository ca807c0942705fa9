//! Turns the findings of `explain` into its answer.

use std::net::IpAddr;

use tartan_api::explain::{Explanation, Layer, Step};
use tartan_model::{Direction, Verdict};
use tartan_objects::istio::PROXY_PORTS;
use tartan_policy::explain::{self as compiler, Flow};
use tartan_policy::form::{Action, Kind};
use tartan_policy::request::Certificate;

use super::path::PathReport;
use super::trace::{Finding, Trace};
use crate::policy::endpoints::EndpointId;
use crate::query::policies::rule_name;
use crate::query::topology::Topology;
use crate::{World, addresses, containers};

pub(super) fn explanation(world: &World, trace: &Trace) -> Explanation {
    let (flow, policies) = (&trace.flow, &trace.outcome.policies);
    let (mut before, mut after, mut hint) = (String::new(), Vec::new(), None);
    let (mut is_cached, mut masqueraded) = (false, None);
    let mut lookup = None;
    let leaving = &trace.outcome.leaving;
    let (mut egress_address, mut service_mesh) = (None, None);
    for finding in &trace.findings {
        match finding {
            Finding::Service { name, backends, port } => {
                before += &format!("Service {name} forwards to port {port} of {backends}: ")
            }
            Finding::Sample { denied, count } => {
                let denied =
                    if *denied == 0 { "all are allowed".into() } else { format!("{denied} are denied") };
                before += &format!(
                    "these names stand for {count} pairs of containers, and {denied}; for example: "
                );
            }
            Finding::HostPort(port) => {
                before += &format!("{port} is forwarded to port {} of {}: ", port.to, flow.server)
            }
            Finding::Lookup(state, text) => {
                lookup = Some(*state);
                // A rule about addresses may have allowed the connection.
                after.extend((trace.name.is_some() || trace.is_denied()).then(|| text.clone()));
            }
            Finding::Masqueraded(seen) => masqueraded = Some(seen),
            Finding::Egress(source, gateway) => {
                egress_address = Some(*source);
                after.push(format!("the server sees {source}, the address of {gateway}"));
            }
            Finding::Hint(text) => hint = hint.or(Some(text)),
            Finding::Path(path) => hint = hint.or(path.hint.as_ref()),
            Finding::Mesh(text) => service_mesh = Some(text.clone()),
            Finding::Cached => is_cached = true,
            Finding::Isolated(_) | Finding::Obstacle(_) => {}
        }
    }
    let is_forwarder_denying = trace.outcome.forwarder.is_some();
    if let Some(node) = &trace.outcome.forwarder {
        after.push(format!("node {} does not forward it", world.peers.name_of(node)));
    }
    let denial = policies.decisive.as_ref().filter(|_| policies.verdict == Verdict::Deny);
    after.extend(denial.and_then(|step| super::service_mesh::tunnel_denial(step, flow.port)));
    let missing = [missing_proxy(world, flow, policies), missing_account(world, flow, policies)];
    after.extend(missing.into_iter().flatten().map(String::from));
    after.extend(bypass(world, trace));
    if let Some(seen) =
        masqueraded.filter(|_| policies.steps.iter().any(|step| step.direction == Direction::Ingress))
    {
        after.push(format!("the server sees the address of the client's node, {seen}"));
    }
    let name = |end: IpAddr| {
        let pod =
            addresses::pods_at(world, end).into_iter().find_map(|pod| world.policy.engine().endpoint(&pod));
        pod.map_or_else(|| end.to_string(), |pod| pod.name.to_string())
    };
    let hop = policies.decisive.as_ref().and_then(|step| step.hop);
    let (client, server) =
        hop.map_or((leaving.client, flow.server), |hop| (hop.flow.client, hop.flow.server));
    let cause = || reason(world.evaluated_directions(flow).1, policies, (&name(client), &name(server)));
    after.insert(0, before + &trace.isolation().cloned().unwrap_or_else(cause));
    let calls = if is_forwarder_denying { Vec::new() } else { policies.allowed_requests.clone() };
    let layer = |step| if is_forwarder_denying { Layer::Kernel } else { enforcing_layer(world, flow, step) };
    let with_mismatch = |step: &compiler::Step| {
        let flow = if step.direction == Direction::Egress { leaving } else { flow };
        let mut reported = report_step(world, step);
        // The rules of a forwarding node are not those of either end.
        if step.action.is_some() || is_forwarder_denying {
            return reported;
        }
        let flow = step.hop.map_or_else(|| world.flow_at(step.direction, flow), |hop| hop.flow);
        let engine = world.policy.engine();
        if let Some(mismatch) = engine.mismatch(&flow, step, &trace.names) {
            let lacks_only_lookup =
                trace.name.is_some() && engine.mismatch(&flow, step, trace.name.as_slice()).is_none();
            reported.closeness = if lacks_only_lookup { u8::MAX } else { mismatch.closeness };
            reported.mismatch = Some(mismatch.to_string());
        }
        reported
    };
    let PathReport { path, is_encrypted, mtu, route, .. } = trace.path().cloned().unwrap_or_default();
    let decisive = policies.decisive.as_ref();
    Explanation {
        from: trace.from,
        to: trace.shown_server.unwrap_or(flow.server),
        name: trace.name.clone(),
        lookup,
        egress_address,
        masquerade_address: masqueraded.copied(),
        service_mesh,
        verdict: if trace.is_denied() { Verdict::Deny } else { Verdict::Allow },
        direction: decisive.map(|step| step.direction),
        rule: decisive.map(|step| rule_name(world, &step.policy, step.rule)),
        steps: policies.steps.iter().map(with_mismatch).collect(),
        path,
        sealed: is_encrypted,
        mtu: mtu.map(u32::from),
        route,
        problem: trace.problem().cloned(),
        hint: hint.cloned(),
        reason: after.join("; "),
        layer: decisive.map(layer).or((!calls.is_empty()).then_some(Layer::Proxy)),
        calls,
        client_node: addresses::node_at(world, leaving.client)
            .and_then(|node| addresses::node_name(world, node))
            .cloned(),
        server_node: addresses::node_with_address(world, flow.server)
            .filter(|node| *node != world.local.id() && trace.query.protocol.has_ports())
            .and_then(|node| addresses::node_name(world, node))
            .cloned(),
        probe: None,
        allowed_backends: None,
        fast_path: is_cached && !trace.is_denied() && trace.problem().is_none(),
    }
}

fn reason(
    exemption: Option<&'static str>,
    explanation: &compiler::Explanation,
    (client, server): (&str, &str),
) -> String {
    let Some(step) = &explanation.decisive else {
        let has_policies = !explanation.steps.is_empty();
        let default_reason =
            if has_policies { "no policy denies it" } else { "no policy selects either end" };
        return exemption.unwrap_or(default_reason).into();
    };
    let traffic = match step.direction {
        Direction::Egress => format!("egress from {client}"),
        Direction::Ingress => format!("ingress to {server}"),
    };
    // Without its kind, a policy's name would read like a pod's.
    let kind = if step.policy.kind == Kind::NetworkPolicy { "NetworkPolicy " } else { "" };
    let policy = format!("{kind}{}", step.policy);
    if step.replies_denied {
        return format!(
            "{policy} has doNotTrack and allows the connection, but no rule allows the replies: add one"
        );
    }
    let is_by_istio = step.hop.is_some_and(|hop| hop.by == compiler::Enforcer::Istio);
    let is_proxy_port = step.hop.is_some_and(|hop| PROXY_PORTS.contains(&hop.flow.port));
    match (step.rule, explanation.verdict) {
        (Some(_), Verdict::Allow) if is_by_istio && is_proxy_port => {
            format!("{policy} does not apply to the ports of Istio's proxy")
        }
        (Some(_), Verdict::Allow) if step.policy.kind == Kind::Waypoint => {
            format!("the waypoint asks the agent, and no policy denies this {traffic}")
        }
        (Some(_), Verdict::Deny) if step.policy.kind == Kind::Waypoint => format!(
            "HTTP rules restrict {traffic}, so tunnels must come from its waypoint; for gateways, label the Service \
             istio.io/ingress-use-waypoint=true, and for pod addresses, label the waypoint istio.io/waypoint-for=all"
        ),
        (Some(rule), Verdict::Allow) if step.action == Some(Action::Pass) && !is_by_istio => {
            format!(
                "{policy}, rule {rule}, passes this {traffic} to the next tier, and no later tier denies it"
            )
        }
        (Some(rule), Verdict::Allow) => format!("{policy}, rule {rule}, allows this {traffic}"),
        (Some(rule), Verdict::Deny) => format!("{policy}, rule {rule}, denies this {traffic}"),
        (None, _) => format!("{policy} restricts {traffic}, and no rule allows it"),
    }
}

/// Returns whether the kernel or the proxy enforces the deciding step. The kernel does if the verdict is the same for
/// all requests.
fn enforcing_layer(world: &World, flow: &Flow, decisive: &compiler::Step) -> Layer {
    if let Some(hop) = decisive.hop {
        return if hop.by == compiler::Enforcer::Kernel { Layer::Kernel } else { Layer::Proxy };
    }
    let request_rules = || world.policy.rulebook().request_rules(flow, &Certificate::None).describe();
    let is_per_request = decisive.direction == Direction::Ingress && !request_rules().is_empty();
    if is_per_request { Layer::Proxy } else { Layer::Kernel }
}

/// Returns a hint if the connection is denied and request rules could not match, because there is no service mesh or no
/// proxy.
fn missing_proxy(world: &World, flow: &Flow, explanation: &compiler::Explanation) -> Option<&'static str> {
    let needs_proxy = |step: &compiler::Step| {
        step.needs_proxy && step.action.is_none() && step.direction == Direction::Ingress
    };
    let is_denied = explanation.verdict == Verdict::Deny && explanation.steps.iter().any(needs_proxy);
    let pods = addresses::pods_at(world, flow.server);
    if !is_denied || pods.is_empty() {
        return None;
    }
    if !world.networks.has_service_mesh() {
        return Some("layer 7 rules match nothing without serviceMesh: true in the ClusterNetwork");
    }
    let rulebook = world.policy.rulebook();
    let is_at_proxy =
        |step: &compiler::Step| step.hop.is_some_and(|hop| hop.by != compiler::Enforcer::Kernel);
    if explanation.decisive.as_ref().is_some_and(is_at_proxy) {
        return None;
    }
    let pod = pods.iter().find(|pod| !rulebook.is_proxied(pod))?;
    if rulebook.waypoints(pod).is_empty() {
        return Some("layer 7 rules match nothing, because the pod has no proxy");
    }
    Some("layer 7 rules match nothing, because no CUSTOM policy makes the pod's waypoint ask the agent")
}

/// Returns a hint if the connection is denied and rules for service accounts could not match, because the client's
/// service account is unknown.
fn missing_account(world: &World, flow: &Flow, explanation: &compiler::Explanation) -> Option<&'static str> {
    let is_unknown = |pod: &EndpointId| {
        world.policy.engine().endpoint(pod).is_some_and(|endpoint| endpoint.account.is_none())
    };
    let needs_account = |step: &compiler::Step| {
        let is_unmatched = step.action.is_none() && step.direction == Direction::Ingress;
        is_unmatched && world.policy.rulebook().matches_service_accounts(&step.policy)
    };
    let is_missing = explanation.verdict == Verdict::Deny
        && explanation.steps.iter().any(needs_account)
        && addresses::pods_at(world, flow.client).iter().any(is_unknown);
    is_missing.then_some(
        "the client's service account is not known: apply its Pod object, with `serviceAccountName`",
    )
}

fn report_step(world: &World, step: &compiler::Step) -> Step {
    Step {
        direction: step.direction,
        verdict: match step.action {
            Some(Action::Allow) => "allow",
            Some(Action::Deny) => "deny",
            Some(Action::Log) => "log",
            Some(Action::Pass) => "pass",
            None => "none",
        }
        .into(),
        rule: rule_name(world, &step.policy, step.rule),
        asks_http: step.needs_proxy,
        mismatch: None,
        closeness: 0,
    }
}

/// Returns a warning if a denied connection could take a network of another driver instead.
fn bypass(world: &World, trace: &Trace) -> Option<String> {
    if !trace.is_denied() {
        return None;
    }
    let is_in_foreign_network = |address| {
        let pod = addresses::pod_at(world, address)?;
        let is_in = match world.workloads.with_address(address) {
            Some(local) => containers::has_foreign_network(local),
            None => world.workloads.published_at(&pod.node, &pod.key)?.foreign_network,
        };
        is_in.then_some(pod.name)
    };
    let pod = trace.ends().into_iter().find_map(is_in_foreign_network)?;
    Some(format!(
        "but {pod} is also in a network that is not Tartan's, where no policy applies to its traffic"
    ))
}
