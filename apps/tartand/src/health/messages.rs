//! Formats probe results as messages for users.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use tartan_api::verb::PeerHealth;
use tartan_decide::{Carrier, ProbeSummary, Reason, World, query};
use tartan_model::{Family, Mtu, NetworkName, NodeId, Path};
use tartan_probe::{Health, Moment, TargetReport};

use crate::health::Prober;
use crate::state::time_of;

impl Prober {
    /// Summarizes the probe results for a peer, using the worst values among its networks and address families.
    pub(crate) fn probed(&self, world: &World, peer: &NodeId, now: Moment) -> ProbeSummary {
        let measured = || self.engine().report(peer).filter(|target| target.health != Health::Unknown);
        ProbeSummary {
            health: peer_health(self.engine().health(peer)),
            rtt_ms: measured().filter_map(|target| target.rtt).max().map(millis),
            loss: measured().map(|target| target.loss).max().map(|percent| f64::from(percent) / 100.0),
            path_mtu: measured().map(|target| target.path_mtu).min().flatten(),
            reason: self.path_errors(world, peer, Some(now)),
        }
    }

    /// Returns the state of the path to a peer for one network and family. Pools can take different paths, so `path` is
    /// preferred if it is probed.
    pub(crate) fn target(
        &self,
        peer: &NodeId,
        network: &NetworkName,
        family: Family,
        path: Option<Path>,
    ) -> Option<TargetReport> {
        let targets =
            self.engine().report(peer).filter(|target| target.network == *network && target.family == family);
        targets.min_by_key(|target| Some(target.path) != path)
    }

    /// Describes what is wrong with the paths to a peer. Families and networks with the same fault share a sentence.
    pub(crate) fn path_errors(&self, world: &World, peer: &NodeId, now: Option<Moment>) -> Option<String> {
        let targets: Vec<TargetReport> = self.engine().report(peer).collect();
        let is_faulty = |target: &&TargetReport| target.health != Health::Works || target.is_lossy;
        let of = |health| targets.iter().filter(is_faulty).filter(move |target| target.health == health);
        let mut texts = Vec::new();
        for health in [Health::Dead, Health::OneWay, Health::LargeLost, Health::Works] {
            let Some(worst) = of(health).min_by_key(|target| Reverse(target.loss)) else { continue };
            let is_whole = of(health).count() == targets.len();
            let which = if is_whole { String::new() } else { format!("{}: ", which(of(health), &targets)) };
            texts.push(format!("{which}{}", describe(world, peer, worst, now)));
        }
        (!texts.is_empty()).then(|| texts.join("; "))
    }
}

/// Returns true for a peer in a mesh that shares no subnet with this node.
fn may_need_vpn(world: &World, peer: &NodeId) -> bool {
    let Some(peer) = world.peers.get(peer) else { return false };
    let own = world.local.node();
    let mut subnets = own.iter().flat_map(|node| &node.addresses);
    world.local.gossip_port().is_some()
        && !subnets.any(|own| peer.all_addresses().any(|it| own.network().contains(it)))
}

/// The minimum MTU of a link that carries IPv6 (RFC 8200, section 5).
const MIN_IPV6_MTU: u16 = 1280;

/// Describes what is wrong with a path, or returns an empty string if it works. If `now` is `None`, omits durations.
pub(crate) fn describe(world: &World, peer: &NodeId, target: &TargetReport, now: Option<Moment>) -> String {
    let way = path_phrase(target.path);
    let silence = silence(target.answered, target.silent, now);
    let carrier = carrier(world, peer, &target.network, target.path);
    match target.health {
        Health::Works if target.is_lossy => {
            format!("{}% of the probes {way} are lost; check the links between the nodes", target.loss)
        }
        Health::Works | Health::Unknown => String::new(),
        Health::Dead => {
            let cause = nat_as_cause(world, peer)
                .unwrap_or_else(|| cause_of_silence(target.path, carrier, target.host_answers));
            let was_never_reached = target.answered.is_none() && target.host_answers == Some(false);
            let hint = if was_never_reached && may_need_vpn(world, peer) {
                "; if nodes are connected by a VPN, set `interface` on both"
            } else {
                ""
            };
            format!("no answer {way}{silence}{cause}{hint}")
        }
        Health::OneWay => {
            let blocked = carrier.filter(|_| target.host_answers != Some(false));
            let blocked = blocked.map(|carrier| format!(", which must allow {carrier}")).unwrap_or_default();
            format!(
                "no answer {way}{silence}, but its own probes arrive (one way); check the firewall of the other node{blocked}"
            )
        }
        Health::LargeLost => {
            format!(
                "large packets are lost {way}: {}",
                describe_mtu_problem(world, &target.network, target.full, target.path_mtu)
            )
        }
    }
}

/// Describes how long a path has not answered, given the times of its last reply and its first unanswered probe.
fn silence(answered: Option<Moment>, silent: Option<Moment>, now: Option<Moment>) -> String {
    let ago = |moment| now.map(|now| now.saturating_sub(moment));
    let text = match (answered, silent) {
        (Some(at), _) => ago(at).map(|ago| format!(" for {} (last answer {} UTC)", seconds(ago), clock(ago))),
        (None, Some(at)) => {
            ago(at).map(|ago| format!(" for {} (none since the path was chosen)", seconds(ago)))
        }
        (None, None) => Some(" yet".into()),
    };
    text.unwrap_or_default()
}

pub(super) fn carrier(world: &World, peer: &NodeId, network: &NetworkName, path: Path) -> Option<Carrier> {
    query::carrier(world, world.networks.get(network)?, world.peers.get(peer)?, path)
}

pub(super) fn path_phrase(path: Path) -> &'static str {
    match path {
        Path::Direct => "on the direct path",
        Path::Vxlan => "through vxlan",
        Path::WireGuard => "through wireguard",
        Path::Sleeve => "through the sleeve",
        Path::Relay => "through the sleeve via a relay node",
    }
}

/// Returns the end of a "no answer" message if NAT is the cause.
fn nat_as_cause(world: &World, peer: &NodeId) -> Option<String> {
    let reason = query::blocked_by_nat(world, world.peers.get(peer)?)?;
    let relay = ", and no relay reaches it; start its agent, and the agent of a node that is not behind NAT";
    let needs_relay = matches!(reason, Reason::BlockedByNat { is_encrypted: true, .. });
    Some(format!(": {reason}{}", if needs_relay { relay } else { "" }))
}

/// Returns the end of a "no answer" message: the probable cause, based on whether the peer's underlay address answers
/// ping.
pub(super) fn cause_of_silence(path: Path, carrier: Option<Carrier>, host_answers: Option<bool>) -> String {
    let blocked = carrier.map_or_else(
        || "a firewall blocks the path".into(),
        |carrier| match carrier {
            Carrier::RoutedPods => {
                "a router between the nodes has no route to the pods; have the routers peer with the nodes \
                 by BGP, or add vxlan to the paths"
                    .into()
            }
            carrier => format!("a firewall blocks {carrier}"),
        },
    );
    // A kernel path outlives the agent, but not a reboot.
    let agent =
        if path.properties().is_userspace { "is down" } else { "has not started since the node booted" };
    match host_answers {
        Some(true) if carrier == Some(Carrier::RoutedPods) => {
            format!(", but the node answers ping: its agent {agent}, or {blocked}")
        }
        Some(true) => format!(", but the node answers ping: {blocked}, or its agent {agent}"),
        Some(false) => ", and the node does not answer ping either: it is down, or the link is cut".into(),
        None => format!(": the node is down, or {blocked}"),
    }
}

/// Describes a path that loses large packets, with the remedy once the largest size that passes is known.
pub(super) fn describe_mtu_problem(
    world: &World,
    network: &NetworkName,
    full: Mtu,
    passing: Option<u16>,
) -> String {
    let mut pools = world.networks.get(network).into_iter().flat_map(|network| network.ranges());
    let has_ipv6 = pools.any(|pool| pool.family() == Family::Ipv6);
    match passing {
        Some(size) if has_ipv6 && size < MIN_IPV6_MTU => format!(
            "packets of {size} bytes pass, {full} do not, and IPv6 needs {MIN_IPV6_MTU}; raise the MTU of the link, \
             or lower the MTU of the nodes' uplinks to match it"
        ),
        Some(size) => format!(
            "packets of {size} bytes pass, {full} do not; set `mtu: {size}` in the ClusterNetwork, or raise the MTU \
             of the link"
        ),
        None => {
            format!(
                "packets of {full} bytes get no answer, small ones do; a link between the nodes has a lower MTU"
            )
        }
    }
}

/// Formats the time `ago` before now as `HH:MM:SS` in UTC.
fn clock(ago: Duration) -> String {
    let now = Instant::now();
    time_of(now.checked_sub(ago).unwrap_or(now)).get(11..19).unwrap_or_default().into()
}

fn which<'a>(some: impl Iterator<Item = &'a TargetReport>, all: &[TargetReport]) -> String {
    let networks: BTreeSet<_> = all.iter().map(|target| &target.network).collect();
    let name = |target: &TargetReport| {
        let family = family_name(target.family);
        if networks.len() > 1 { format!("network {} {family}", target.network) } else { family.into() }
    };
    some.map(name).collect::<Vec<String>>().join(", ")
}

pub(super) fn family_name(family: Family) -> &'static str {
    match family {
        Family::Ipv4 => "IPv4",
        Family::Ipv6 => "IPv6",
    }
}

fn peer_health(health: Health) -> PeerHealth {
    match health {
        Health::Works => PeerHealth::Works,
        Health::Unknown => PeerHealth::Unknown,
        Health::LargeLost => PeerHealth::LargePacketsLost,
        Health::OneWay => PeerHealth::OneWay,
        Health::Dead => PeerHealth::Dead,
    }
}

fn seconds(time: Duration) -> String {
    if time < Duration::from_secs(120) {
        format!("{:.1} s", time.as_secs_f64())
    } else {
        humantime::format_duration(Duration::from_secs(time.as_secs())).to_string()
    }
}

/// Converts a duration to milliseconds, rounded to the microsecond.
pub(crate) fn millis(time: Duration) -> f64 {
    (time.as_secs_f64() * 1e6).round() / 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_left_out_of_published_messages() {
        let (at, now) = (Some(Duration::from_secs(1)), Some(Duration::from_secs(2)));
        assert!(silence(at, None, now).starts_with(" for 1.0 s (last answer "));
        assert_eq!(silence(None, at, now), " for 1.0 s (none since the path was chosen)");
        assert_eq!(
            [silence(at, None, None), silence(None, at, None), silence(None, None, None)],
            ["", "", " yet"]
        );
    }
}
