//! The conditions and metrics of BGP.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Instant;

use tartan_api::verb::BgpPeerRow;
use tartan_bgp::{State, bfd};
use tartan_decide::query;
use tartan_model::{Code, Severity};

use crate::monitor::{Conditions, Context, Monitored, Report, Samples};
use crate::routing::Routing;

const SESSION_STATES: [(State, &str); 6] = [
    (State::Idle, "idle"),
    (State::Connect, "connect"),
    (State::Active, "active"),
    (State::OpenSent, "open_sent"),
    (State::OpenConfirm, "open_confirm"),
    (State::Established, "established"),
];
const BFD_STATES: [(bfd::State, &str); 4] = [
    (bfd::State::AdminDown, "admin_down"),
    (bfd::State::Down, "down"),
    (bfd::State::Init, "init"),
    (bfd::State::Up, "up"),
];

impl Monitored for Routing {
    fn conditions(&self, Context { world, .. }: &Context<'_>, out: &mut Conditions) {
        out.add_each(Code::BgpNotSpoken, self.failure());
        if !out.includes(Severity::Degraded) {
            return;
        }
        let peers = self.report_peers(world);
        // Peers whose password is unknown are reported in a separate condition.
        let is_down = |peer: &&BgpPeerRow| peer.state != "Established" && !self.lacks_password(&peer.address);
        out.extend(sessions_down(&peers.iter().filter(is_down).collect::<Vec<_>>()));
        out.add_each(
            Code::BgpPasswordUnreadable,
            self.password_failures().map(|cause| format!("BGP: {cause}")),
        );
        // A router with several addresses bypasses a filter that only one of its sessions has.
        let mut routers: BTreeMap<(u32, Ipv4Addr), Vec<IpAddr>> = BTreeMap::new();
        for (peer, id) in peers.iter().filter_map(|peer| Some((peer, peer.router_id?))) {
            routers.entry((peer.asn, id)).or_default().push(peer.address);
        }
        out.extend(query::bypassed_filters(world, routers.values()).iter().map(Report::of));
        out.add_each(Code::LoadBalancerNotAnswered, query::uncarried_services(world, &self.sessions()));
    }

    fn metrics(&self, _: &Context<'_>, out: &mut Samples) {
        let Some(reports) = self.peer_reports() else { return };
        for (state, label) in SESSION_STATES {
            let count = reports.peers.iter().filter(|peer| peer.state == state).count();
            out.gauge("bgp_peers", "BGP peers by the state of their session", &[("state", &label)], count);
        }
        for (state, label) in BFD_STATES {
            let count = reports.bfd.values().filter(|session| **session == state).count();
            out.gauge("bgp_bfd_sessions", "BGP peers by BFD session state", &[("state", &label)], count);
        }
        let received: usize = reports.peers.iter().map(|peer| peer.received).sum();
        out.gauge("bgp_routes_received", "Routes that BGP peers announce", &[], received);
        let announced: usize = reports.peers.iter().map(|peer| peer.advertised).sum();
        out.gauge("bgp_routes_announced", "Routes announced to BGP peers", &[], announced);
        out.gauge("bgp_routes_used", "Prefixes reached by a learned route", &[], self.learned());
        let ended = ended_sessions(&reports.sessions, out);
        out.counter("bgp_sessions_ended", "Established BGP sessions that ended", &[], ended);
    }
}

fn sessions_down(peers: &[&BgpPeerRow]) -> Option<Report> {
    let (first, more) = peers.split_first()?;
    let reason = first.last_error.as_deref().unwrap_or("it has not answered yet");
    let address = first.address.to_string();
    let suffix = if first.name == address { String::new() } else { format!(" ({address})") };
    let mut message = format!("no BGP session with {}{suffix}: {reason}", first.name);
    if !more.is_empty() {
        message += &format!("; and {} more: tartan bgp peers", more.len());
    }
    Some(Report::new(Code::BgpSessionDown, message).counting(peers.len()))
}

/// Returns the number of sessions that any scrape has seen and that have since ended. A session is identified by its
/// peer and its start time.
fn ended_sessions(established: &BTreeMap<IpAddr, Instant>, out: &mut Samples) -> u64 {
    let sessions = established.iter().map(|session| (format!("{session:?}"), 1)).collect();
    out.total("BGP sessions", Some(sessions)) - established.len() as u64
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_restarted_session_counts_as_ended_once() {
        let (address, begin) = (|last: u8| IpAddr::from([192, 0, 2, last]), Instant::now());
        let later = begin + Duration::from_secs(1);
        let before = BTreeMap::from([(address(1), begin), (address(2), begin), (address(3), begin)]);
        let now = BTreeMap::from([(address(1), begin), (address(2), later), (address(4), later)]);
        let mut samples = Samples::default();
        assert_eq!([&before, &now, &now].map(|sessions| ended_sessions(sessions, &mut samples)), [0, 2, 2]);
    }
}
