//! Explains an edge of the page's map using the current policies. For a denied edge, also finds the minimal policies that would
//! allow it.

use anyhow::{Context, Result};
use serde::Serialize;
use tartan_api::explain::{Explain, Explanation, LookupState, Party, Side, Verdict};
use tartan_api::flows::ProxiedRequest;
use tartan_api::flows::{Entrance, PartyKind};
use tartan_flows::filter::DNS_PORT;
use tartan_flows::suggest::{Options, Policy, Suggester};
use tartan_flows::{Edge, Preview};
use tartan_model::{NodeName, ProtocolNumber};

use crate::client::fleet::Fleet;
use crate::commands::flows::{ClusterLog, CurrentPods};
use crate::commands::policy::promote::CALICO_VERSION;
use crate::commands::policy::suggest::objects_of;

#[derive(Serialize)]
pub(super) struct EdgeExplanation {
    explanation: Explanation,
    /// The YAML of the policies that would allow the connection. `None` if it is allowed, or if no NetworkPolicy can allow it.
    policy: Option<String>,
    warnings: Vec<String>,
}

impl EdgeExplanation {
    pub(super) fn new(fleet: &Fleet, log: &ClusterLog, edge: &Edge) -> Result<EdgeExplanation> {
        let pods = CurrentPods::read(log)?;
        let mut preview = Preview::new(&pods.pods, &[edge]);
        preview.remove_stand_ins();
        let sample = preview
            .samples
            .first()
            .context("today's policies cannot be evaluated, because the pods no longer exist")?;
        let key = sample.key;
        let protocol = ProtocolNumber(key.protocol);
        let asked = Explain {
            source: Party::Address(key.client),
            destination: Party::Address(key.server.ip()),
            port: if protocol.has_ports() { key.server.port() } else { 0 },
            protocol,
            family: None,
            source_port: None,
            icmp: (!protocol.has_ports()).then(|| key.server.port().to_be_bytes().into()),
            http: sample.request.as_ref().and_then(ProxiedRequest::http),
        };
        let mut explanation = log.agent().explain(&asked)?;
        // A request goes to a Service's waypoint, which may not serve the pod's own address.
        let of_request = edge.entrances.iter().flatten().next().filter(|_| sample.request.is_some());
        if let Some(Entrance { node, frontend, .. }) = sample.entrance.as_ref().or(of_request)
            && let Ok(Some((_, agent))) = fleet.find(Some(&node.parse()?))
        {
            let destination = Party::Address(frontend.ip());
            let whole = agent.explain(&Explain { destination, port: frontend.port(), ..asked.clone() });
            // The Service or the published port may no longer exist.
            explanation = whole.ok().filter(|whole| whole.to != frontend.ip()).unwrap_or(explanation);
        }
        let mut warnings = Vec::new();
        if let Some(node) =
            explanation.client_node.clone().filter(|_| edge.destination.kind == PartyKind::Outside)
        {
            match with_lookups(fleet, &node, edge, asked) {
                Ok(of_client) => explanation = of_client,
                Err(error) => warnings.push(format!("rules by DNS name were not checked: {error:#}")),
            }
        }
        let mut suggester = Suggester::new(&pods.cluster, Options::default());
        let side = explanation.direction.filter(|_| explanation.verdict == Verdict::Deny);
        // No additional rule by name would allow an expired lookup.
        let side = side.filter(|_| explanation.lookup != Some(LookupState::Expired));
        let policies = side.map(|side| allowing(&pods, &mut suggester, edge, side)).transpose()?.flatten();
        let policy = policies.map(|policies| {
            policies.iter().map(|it| it.to_yaml(CALICO_VERSION)).collect::<Vec<_>>().join("---\n")
        });
        warnings.extend(suggester.warnings());
        Ok(EdgeExplanation { explanation, policy, warnings })
    }
}

/// Asks the client's agent, because only that agent knows the client's DNS lookups.
fn with_lookups(fleet: &Fleet, node: &NodeName, edge: &Edge, asked: Explain) -> Result<Explanation> {
    let (_, agent) =
        fleet.find(Some(node))?.with_context(|| format!("the client's node, {node}, is not queried"))?;
    let explanation = agent.explain(&asked)?;
    // A client whose lookups were valid at the time will look the name up again.
    let is_stale = matches!(explanation.lookup, Some(LookupState::Expired | LookupState::NeverResolved));
    match &edge.destination.name {
        Some(name) if is_stale && !edge.destination.is_lookup_expired && asked.port != DNS_PORT => {
            agent.explain(&Explain { destination: Party::Name(name.clone()), ..asked })
        }
        _ => Ok(explanation),
    }
}

/// Returns the policies that would allow a denied connection: one for the side that denies it (`first`), and one for the other
/// side if that also denies it. Returns `None` if the connection would still be denied.
fn allowing(
    pods: &CurrentPods<'_>,
    suggester: &mut Suggester<'_>,
    edge: &Edge,
    first: Side,
) -> Result<Option<Vec<Policy>>> {
    let mut policies = Vec::new();
    // Egress is evaluated first.
    for side in [Side::Egress, Side::Ingress].into_iter().skip_while(|side| *side != first) {
        let Some(policy) = suggester.allow(edge, side) else { break };
        policies.push(policy);
        match pods.evaluate(objects_of(&policies)?, &[edge])?.0.pop().flatten() {
            Some(decision) if decision.verdict == Verdict::Allow => return Ok(Some(policies)),
            Some(decision) if decision.rule.as_ref().is_some_and(|rule| rule.direction != side) => {}
            _ => break,
        }
    }
    Ok(None)
}
