//! Describes in words how Istio carries a connection, and why its tunnel is closed.

use tartan_objects::istio::HBONE;
use tartan_policy::explain::{Enforcer, Hidden, Step};
use tartan_policy::mesh::{Addressing, Route, Transport};

use crate::World;
use crate::query::evaluation::Attempt;

/// Returns `None` if Istio has no part in the connection.
pub(super) fn describe(world: &World, attempt: &Attempt<'_>, is_denied: bool) -> Option<String> {
    let journey = attempt.journey(world);
    let Route { waypoint, transport, has_sidecar } = journey.route(&attempt.flow)?;
    let mut parts = Vec::new();
    match attempt.addressing {
        Addressing::Service(name, _) => parts.push(format!("by Service {name}")),
        Addressing::Entry(name) if waypoint.is_some() => parts.push(format!("by ServiceEntry {name}")),
        _ => {}
    }
    if let Some(waypoint) = waypoint {
        let asks = if waypoint.asks { "asks" } else { "does not ask" };
        parts.push(format!("through the waypoint {}, which {asks} the agent", waypoint.name));
    }
    let receiver = if has_sidecar { " to the server's sidecar" } else { "" };
    parts.push(match transport {
        Transport::Plain => format!("without a certificate{receiver}"),
        Transport::MutualTls => format!("with mutual TLS{receiver}"),
        Transport::Tunnel => format!("in a tunnel on port {HBONE}{receiver}"),
    });
    let mut text = parts.join(", ");
    if let Some(Step { policy, rule: Some(rule), .. }) =
        journey.opening_rule(&attempt.flow).filter(|_| !is_denied)
    {
        text += &format!(
            "; {policy}, rule {rule}, names port {HBONE}, which opens every port that Istio's policies allow"
        );
    }
    Some(text)
}

/// Explains a denial of something other than the application's connection.
pub(super) fn tunnel_denial(step: &Step, port: u16) -> Option<String> {
    let fix = "`tartan policy lint` prints a fix";
    match step.hidden {
        Some(Hidden::Port(port)) => Some(format!(
            "that applies to port {port}, and closes the tunnel, which would reach it too; {fix}"
        )),
        Some(Hidden::Peer) => Some(format!(
            "that applies to some pods, and closes the tunnel, because the waypoint hides them; {fix}"
        )),
        Some(Hidden::Exit(port)) => Some(format!(
            "that applies to port {port} of servers outside the cluster, to which a ServiceEntry, Service or route may lead the \
             waypoint; allow them to the client, or deny them to the waypoint"
        )),
        None => {
            let is_tunnel = step.hop.is_some_and(|hop| hop.by == Enforcer::Kernel && hop.flow.port != port);
            is_tunnel.then(|| format!("the kernel sees port {HBONE}"))
        }
    }
}
