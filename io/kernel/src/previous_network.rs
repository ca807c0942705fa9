//! Finds and removes the links, routes and rules of flannel, Canal or Calico on a node that migrates to Tartan.

mod hand_back;
mod routes;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::RouteProtocol;
use tartan_dataplane::{LeftoverPass, leftover_passes};
use tartan_model::{Cidr, Family};

use crate::nft::{self, ip_sets, previous_network};
use crate::read::{LinkInfo, interface_address};
use crate::{KernelError, Nftables, Refused, Request, Rtnl, tables, write};
pub use hand_back::HandBack;
use routes::{FELIX, MainRoute, TARTAN};

/// The names of the tunnel devices. flannel appends the VNI.
const TUNNELS: [&str; 4] = ["flannel.", "flannel-v6.", "vxlan.calico", "vxlan-v6.calico"];
/// The prefixes of Felix's IP sets.
const IP_SETS: [&str; 2] = ["cali4", "cali6"];
/// The bridge of flannel's pods. Other CNI configurations use the same name.
const BRIDGE: &str = "cni0";
/// The prefix of the host interfaces of Calico's and Canal's pods.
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
    /// True if BIRD has installed a default route.
    pub has_learned_default_route: bool,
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
        let mut with_pod_address = Vec::new();
        for family in Family::ALL {
            for message in rtnl.dump(&tables::addresses(family))?.messages() {
                if let Ok(RouteNetlinkMessage::NewAddress(found)) = message.parse()
                    && interface_address(&found)
                        .is_some_and(|it| ranges.iter().any(|range| range.contains(it.address())))
                {
                    with_pod_address.push(found.header.index);
                }
            }
        }
        let routes = MainRoute::all(&mut rtnl)?;
        let is_leftover = |route: &&MainRoute| match route.protocol() {
            // flanneld, and Felix for its tunnel, set no protocol, which makes their routes `boot`.
            RouteProtocol::Boot | FELIX => route.is_within(ranges),
            // The node may depend on a route from a router, so that stays until the agent has learned it too.
            RouteProtocol::Bird => {
                route.is_within(ranges)
                    || routes
                        .iter()
                        .any(|own| own.protocol() == TARTAN && own.destination == route.destination)
            }
            _ => false,
        };
        let mut requests: Vec<_> =
            routes.iter().filter(is_leftover).map(|route| (route.to_string(), route.removal())).collect();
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
        requests.extend(links.iter().filter(is_pod).chain(tunnels).chain(bridge).map(removal));
        Ok(PreviousNetwork {
            rules: previous_network::plan(&mut nft, names)?,
            passes: leftover_passes(&nft::foreign_chains(&mut nft)?, ranges),
            pods: links.iter().filter(is_pod).count(),
            has_learned_default_route: routes
                .iter()
                .any(|route| route.protocol() == RouteProtocol::Bird && route.destination.length() == 0),
            requests,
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

    /// Destroys Felix's IP sets, and describes them. The kernel releases a set only some time after its last rule was removed. A
    /// set that is still in use stays, as with rules in `iptables-legacy`.
    ///
    /// # Errors
    /// Fails if the sets cannot be listed.
    pub fn remove_ip_sets() -> Result<Vec<String>, KernelError> {
        let mut socket = Nftables::open()?;
        let mut removed = Vec::new();
        for name in ip_sets::names(&mut socket)? {
            if IP_SETS.iter().any(|prefix| name.starts_with(prefix))
                && ip_sets::destroy(&mut socket, &name).is_ok()
            {
                removed.push(format!("IP set {name}"));
            }
        }
        Ok(removed)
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
