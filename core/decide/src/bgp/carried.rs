//! Finds Service routes that this node cannot announce, because its BGP sessions do not carry their address family.

use tartan_bgp::PeerReport;
use tartan_model::Family;

use super::bgp_routers;
use super::services::announced;
use crate::World;

/// Returns a message for each family in which this node has Service addresses to announce, but no session with a router that
/// carries them. A router's address does not tell: one session can carry both families.
pub fn uncarried_services(world: &World, peers: &[PeerReport]) -> Vec<String> {
    let addresses = Vec::from_iter(bgp_routers(world));
    let routers = Vec::from_iter(peers.iter().filter(|peer| addresses.contains(&peer.address)));
    // The families of a session that is down are unknown, and another condition reports that session.
    if routers.is_empty() || routers.iter().any(|router| router.families.is_empty()) {
        return Vec::new();
    }
    let is_missing = |family: &Family| !routers.iter().any(|router| router.families.contains(family));
    let message = |family: Family| {
        let prefix = announced(world).into_iter().find(|prefix| prefix.family() == family)?;
        let family = if family == Family::Ipv4 { "IPv4" } else { "IPv6" };
        Some(format!(
            "this node cannot announce the Service route {prefix}, because none of its BGP routers accepts {family} routes; \
             enable {family} on the router's session, or add a BGPPeer for the router's {family} address"
        ))
    };
    Family::ALL.into_iter().filter(is_missing).filter_map(message).collect()
}
