//! Racks: subnets that each have a BGP router as their gateway, so that pods reach each other without an overlay.
//!
//! The routers share one link, the spine, and peer with each other there. Each node peers only with the router of its
//! rack. Routes to the racks' own subnets are static, so nodes reach each other and the store without BGP.

use std::os::fd::AsFd;

use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tartan_api::rpc::Request;
use tartan_api::verb::Applied;
use tartan_kernel::Rtnl;
use tartan_model::Path;
use tartan_objects::network::Network;
use tartan_objects::object::{self, Object};

use crate::error::Usage;
use crate::names::LabName;
use crate::router::{self, Router, Software};
use crate::state::{self, NodeState, State};
use crate::up::Options;
use crate::wire::{self, SPINE};

/// Base for AS numbers: a rack's router uses this value plus the rack number.
const AS_BASE: u32 = 65100;

/// Rack options for a new lab.
#[derive(Debug, Clone, Copy)]
pub struct Racks {
    /// The BGP software of the rack routers.
    pub software: Software,
    /// How the nodes are divided into autonomous systems.
    pub design: RackDesign,
}

/// How the nodes of racks are divided into autonomous systems. Each router always has an AS of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RackDesign {
    /// Nodes are in the AS of their rack's router, which is their route reflector.
    AsPerRack,
    /// All nodes are in the network's AS, and accept routes that have passed through it once.
    OneAs,
}

impl RackDesign {
    /// Returns the AS number of a rack's nodes, or `None` if they use the network's AS number.
    pub(crate) fn node_as(self, rack: u8) -> Option<u32> {
        (self == RackDesign::AsPerRack).then(|| router_as(rack))
    }
}

fn router_as(rack: u8) -> u32 {
    AS_BASE + u32::from(rack)
}

/// Fails if the rack options are invalid for this network, or if the lab needs racks and has none.
pub(crate) fn check(options: &Options, network: &Network) -> Result<()> {
    let Some(Racks { software, .. }) = options.racks else {
        // With `--keep`, the user can add the missing routes by hand.
        let is_cut =
            options.links > 1 && options.nodes > 1 && network.paths == [Path::Direct] && !options.keep;
        if is_cut && network.bgp.is_some() {
            bail!(Usage(format!(
                "--links {0}: the router between the subnets does not learn routes to pods; use --racks {0} for BGP \
                 routers, or allow an overlay with --set 'paths=[direct,vxlan]'",
                options.links
            )));
        }
        return Ok(());
    };
    if network.bgp.is_none() {
        bail!(Usage("--racks needs a network with BGP: use --preset calico".into()));
    }
    if !software.forwards() {
        bail!(Usage("--software: the router of a rack must forward packets; use bird or frr".into()));
    }
    software.check()
}

/// Creates the routers of all racks and starts their daemons.
pub(crate) fn start_routers(lab: &LabName, software: Software, network: &Network) -> Result<()> {
    let network_as = network.bgp.as_ref().map_or(0, |bgp| bgp.as_number.get());
    let state = state::change(lab, |state| {
        for rack in 1..=state.links {
            let name = format!("tor{rack}").parse()?;
            let index = state.allocate_index(&name)?;
            let gateways = state.layout().by_family().map(|layout| Ok(layout.router(rack)?.address()));
            let (addresses, asn) = (gateways.collect::<Result<_>>()?, router_as(rack));
            let (networks, rack) = (Vec::new(), Some(rack));
            state.routers.push(Router { name, software, asn, index, uplink: 0, addresses, networks, rack });
        }
        Ok(state.clone())
    })?;
    for router in &state.routers {
        router::start(lab, router, network_as)?;
        let mut rtnl = Rtnl::open_in(wire::open(&lab.netns(router.name.as_str()))?.as_fd())?;
        for other in state.routers.iter().filter(|other| other.name != router.name) {
            for layout in state.layout().by_family() {
                let gateway = layout.address_on(SPINE, other.index)?.address();
                rtnl.add_route(Some(layout.network(other.link(layout))?), gateway)?;
            }
        }
    }
    Ok(())
}

/// Returns the objects that make every node a peer of its rack's router. There are none for a lab without racks.
pub(crate) fn objects(state: &State) -> Result<Vec<Object>> {
    let Some(design) = state.racks else { return Ok(Vec::new()) };
    let mut objects = vec![calico(
        "BGPConfiguration",
        &json!({"name": "default"}),
        &json!({"nodeToNodeMeshEnabled": false}),
    )?];
    for router in &state.routers {
        let selector = format!("rack == '{}'", router.link(state.layout()));
        for address in &router.addresses {
            let mut spec = json!({"nodeSelector": selector, "peerIP": address, "asNumber": router.asn});
            if let (RackDesign::OneAs, Some(spec)) = (design, spec.as_object_mut()) {
                spec.insert("numAllowedLocalASNumbers".into(), 1.into());
            }
            let name = format!("{}-{}", router.name, if address.is_ipv4() { "ipv4" } else { "ipv6" });
            objects.push(calico("BGPPeer", &json!({"name": name}), &spec)?);
        }
    }
    for node in &state.nodes {
        objects.push(node_object(state, design, node)?);
    }
    Ok(objects)
}

/// Assigns a new node to its rack, if the lab has racks.
pub(crate) fn introduce(state: &State, node: &NodeState) -> Result<()> {
    let Some(design) = state.racks else { return Ok(()) };
    let objects = vec![node_object(state, design, node)?];
    router::peers::ask_first::<Vec<Applied>>(&state.name, &Request::Apply { objects }).map(drop)
}

fn node_object(state: &State, design: RackDesign, node: &NodeState) -> Result<Object> {
    let rack = state.layout().link_of(node.index);
    let spec = design.node_as(rack).map_or_else(|| json!({}), |asn| json!({"bgp": {"asNumber": asn}}));
    calico("Node", &json!({"name": node.name, "labels": {"rack": rack.to_string()}}), &spec)
}

fn calico(kind: &str, metadata: &Value, spec: &Value) -> Result<Object> {
    let text =
        json!({"apiVersion": "projectcalico.org/v3", "kind": kind, "metadata": metadata, "spec": spec});
    let Some(object) = object::parse("", &text.to_string())?.pop() else { bail!("{kind} was not read") };
    Ok(object)
}
