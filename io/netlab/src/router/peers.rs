//! Configures the lab's routers as BGP peers of the nodes, and checks the sessions through the agents.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use tartan_api::rpc::Request;
use tartan_api::verb::{Applied, BgpPeerRow};
use tartan_objects::network::{Bgp, BgpRouter, ClusterNetwork};
use tartan_objects::object::{Object, ObjectKind};

use super::{RESPONSE_TIMEOUT, Router};
use crate::error::{Unreachable, Usage};
use crate::names::LabName;
use crate::{agent, process, state};

/// Name of the ClusterNetwork that the lab adds its routers to.
const NETWORK: &str = "default";
/// Maximum time for the BGP sessions to come up. Routers wait several seconds between connection attempts.
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);

/// Fetches the lab's ClusterNetwork from an agent.
pub(super) fn network(lab: &LabName) -> Result<ClusterNetwork> {
    let request = Request::Get { kind: ObjectKind::ClusterNetwork, name: Some(NETWORK.into()) };
    let objects: Vec<Object> = ask_first(lab, &request)?;
    let network = objects.into_iter().find_map(|object| match object {
        Object::ClusterNetwork(network) => Some(network),
        _ => None,
    });
    network.with_context(|| Usage(format!("lab {lab}: there is no ClusterNetwork {NETWORK}")))
}

pub(super) fn bgp(network: &ClusterNetwork) -> Result<Bgp> {
    let bgp = network.resolve()?.bgp;
    bgp.with_context(|| Usage("this lab has no BGP; bring one up: tartan lab up --preset calico".into()))
}

/// Sends a request to the first running agent.
pub(crate) fn ask_first<T: serde::de::DeserializeOwned>(lab: &LabName, request: &Request) -> Result<T> {
    let state = state::load(lab)?;
    let first =
        state.running().next().with_context(|| Unreachable(format!("lab {lab}: no agent is running")))?;
    agent::ask(lab, &first.name, request, RESPONSE_TIMEOUT)
}

/// Applies `change` to the list of routers that the nodes peer with.
pub(super) fn change_peers(lab: &LabName, change: impl FnOnce(&mut Vec<BgpRouter>)) -> Result<()> {
    let mut network = network(lab)?;
    let mut bgp = bgp(&network)?;
    change(&mut bgp.peers);
    network.spec.bgp = Some(bgp);
    let objects = vec![Object::ClusterNetwork(network)];
    ask_first::<Vec<Applied>>(lab, &Request::Apply { objects }).map(drop)
}

/// Waits until every running node on the router's link has an established session with the router and has received routes.
/// Nodes on other links do not use the router's routes.
pub(super) fn wait_for_sessions(lab: &LabName, router: &Router) -> Result<()> {
    let state = state::load(lab)?;
    let link = |index: u32| state.layout().link_by(index, router.uplink);
    let missing = || {
        let mut nodes = state.running().filter(|node| link(node.index) == link(router.index));
        nodes.find_map(|node| {
            let peers = agent::ask::<Vec<BgpPeerRow>>(lab, &node.name, &Request::BgpPeers, RESPONSE_TIMEOUT);
            let peers = peers.unwrap_or_default();
            let peer = |address: &IpAddr| peers.iter().find(|peer| peer.address == *address);
            let is_up = |peer: &BgpPeerRow| peer.state == "Established" && peer.received > 0;
            let address = router.addresses.iter().find(|address| !peer(address).is_some_and(is_up))?;
            let error = peer(address).and_then(|peer| peer.last_error.as_deref()).unwrap_or("no routes yet");
            Some(format!("node {}: {address}: {error}", node.name))
        })
    };
    if process::wait_until(SESSION_TIMEOUT, || missing().is_none()) {
        return Ok(());
    }
    let reason = missing().unwrap_or_default();
    let error = anyhow!("no session after {} s: {reason}", SESSION_TIMEOUT.as_secs());
    Err(agent::with_log(lab, &router.name, &error))
}
