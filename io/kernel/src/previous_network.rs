//! Finds and removes the links, routes and rules of flannel or Canal on a node that migrates to Tartan.

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteProtocol};
use tartan_dataplane::{LeftoverPass, leftover_passes};
use tartan_model::{Cidr, Family};

use crate::nft::{self, previous_network};
use crate::read::{LinkInfo, interface_address};
use crate::{KernelError, Nftables, Refused, Request, Rtnl, tables, write};

/// The names of flannel's tunnel devices, up to the VNI.
const TUNNELS: [&str; 2] = ["flannel.", "flannel-v6."];
/// The bridge of flannel's pods. Other CNI configurations use the same name.
const BRIDGE: &str = "cni0";
/// The prefix of the host interfaces of Canal's pods.
const ROUTED_PODS: &str = "cali";

/// The kernel objects of the previous network in the calling thread's network namespace.
#[derive(Debug)]
pub struct PreviousNetwork {
    rtnl: Rtnl,
    nft: Nftables,
    rules: previous_network::RuleRemoval,
    /// The requests that remove routes and links, each with a description.
    requests: Vec<(String, Request)>,
    /// The number of pods that are still attached.
    pub pods: usize,
    /// The firewalls that let pod traffic pass only because of the network's rules.
    pub passes: Vec<LeftoverPass>,
}

impl PreviousNetwork {
    /// Reads the kernel. `ranges` are the cluster's pod ranges, and `names` the names of the previous CNI configurations.
    ///
    /// # Errors
    /// Fails if the kernel cannot be read.
    pub fn find(ranges: &[Cidr], names: &[&str]) -> Result<PreviousNetwork, KernelError> {
        let (mut rtnl, mut nft) = (Rtnl::open()?, Nftables::open()?);
        let dump = rtnl.dump(&tables::links())?;
        let links: Vec<LinkInfo> = dump.messages().filter_map(|message| LinkInfo::read(&message)).collect();
        let (mut with_pod_address, mut routes) = (Vec::new(), Vec::new());
        for family in Family::ALL {
            for message in rtnl.dump(&tables::addresses(family))?.messages() {
                if let Ok(RouteNetlinkMessage::NewAddress(found)) = message.parse()
                    && interface_address(&found)
                        .is_some_and(|it| ranges.iter().any(|range| range.contains(it.address())))
                {
                    with_pod_address.push(found.header.index);
                }
            }
            // flanneld sets no protocol on its routes, which makes them `boot`.
            let dump = tables::dump_routes(&mut rtnl, family, Some(RouteProtocol::Boot))?;
            routes.extend(dump.messages().filter_map(|message| route_removal(message.parse().ok()?, ranges)));
        }
        let bridge =
            links.iter().find(|link| link.name.as_str() == BRIDGE && with_pod_address.contains(&link.index));
        let is_pod = |link: &&LinkInfo| {
            link.name.as_str().starts_with(ROUTED_PODS)
                || bridge.is_some_and(|it| link.master == Some(it.index))
        };
        let tunnels =
            links.iter().filter(|link| TUNNELS.iter().any(|name| link.name.as_str().starts_with(name)));
        let removal =
            |link: &LinkInfo| (format!("link {}", link.name), write::remove_link(link.index).request);
        routes.extend(links.iter().filter(is_pod).chain(tunnels).chain(bridge).map(removal));
        Ok(PreviousNetwork {
            rules: previous_network::plan(&mut nft, names)?,
            passes: leftover_passes(&nft::foreign_chains(&mut nft)?, ranges),
            pods: links.iter().filter(is_pod).count(),
            requests: routes,
            rtnl,
            nft,
        })
    }

    /// Describes each object.
    pub fn objects(&self) -> Vec<String> {
        self.requests.iter().map(|(name, _)| name).chain(&self.rules.descriptions).cloned().collect()
    }

    /// Removes all objects.
    ///
    /// # Errors
    /// Fails at the first object that the kernel does not remove.
    pub fn remove(mut self) -> Result<(), KernelError> {
        let failed =
            |object: String, source: Refused| KernelError::Refused { action: "remove", object, source };
        if let Some((_, refused)) = self.nft.commit(&self.rules.batch).err().into_iter().flatten().next() {
            return Err(failed("the previous network's rules".into(), refused));
        }
        for (object, request) in self.requests {
            match self.rtnl.request(vec![request]).pop() {
                Some(Err(refused)) if !matches!(refused.errno, libc::ESRCH | libc::ENODEV) => {
                    return Err(failed(object, refused));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Deletes kube-proxy's tables, chains and rules from nftables in one transaction, and returns their number.
///
/// # Errors
/// Fails if they cannot be read or deleted.
pub fn remove_kube_proxy_rules() -> Result<usize, KernelError> {
    let mut nft = Nftables::open()?;
    let rules = previous_network::plan_for_kube_proxy(&mut nft)?;
    match nft.commit(&rules.batch).err().into_iter().flatten().next() {
        Some((_, source)) => {
            Err(KernelError::Refused { action: "remove", object: "kube-proxy's rules".into(), source })
        }
        None => Ok(rules.descriptions.len()),
    }
}

/// Returns the request that deletes a route, if it leads into the pods' ranges.
fn route_removal(message: RouteNetlinkMessage, ranges: &[Cidr]) -> Option<(String, Request)> {
    let RouteNetlinkMessage::NewRoute(route) = message else { return None };
    let address = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(RouteAddress::Inet(address)) => Some((*address).into()),
        RouteAttribute::Destination(RouteAddress::Inet6(address)) => Some((*address).into()),
        _ => None,
    });
    let destination = Cidr::containing(address?, route.header.destination_prefix_length)?;
    if route.header.protocol != RouteProtocol::Boot || !ranges.iter().any(|range| range.covers(&destination))
    {
        return None;
    }
    let mut removal = RouteMessage::default();
    removal.header = route.header;
    // The kernel sets these flags in dumps but rejects them in requests.
    removal.header.flags = Default::default();
    let identifies =
        |it: &RouteAttribute| matches!(it, RouteAttribute::Destination(_) | RouteAttribute::Priority(_));
    removal.attributes.extend(route.attributes.into_iter().filter(identifies));
    Some((format!("route {destination}"), Request::new(RouteNetlinkMessage::DelRoute(removal), 0)))
}
