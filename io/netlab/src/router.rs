//! A lab's BGP routers. Each runs a real BGP daemon in its own namespace, on a link that it shares with nodes.

mod bird;
mod exabgp;
mod frr;
mod gobgp;
pub(crate) mod peers;

use std::fs::{self, File};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use serde::{Deserialize, Serialize};
use tartan_kernel::{Rtnl, netns};
use tartan_model::{Cidr, Family, InterfaceAddress};
use tartan_objects::network::BgpRouter;

use crate::down::{end_processes, remove_folder};
use crate::error::{Usage, gather, require_root};
use crate::names::{LabName, LabNode};
use crate::programs::spawn_in;
use crate::state::{self, State};
use crate::wire::Layout;
use crate::{agent, fault, process, wire};

/// Base address of the /24 networks behind routers, from the benchmarking range (RFC 2544). The router's index selects its /24.
const ROUTER_NETWORKS_BASE: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
/// Timeout for a request to an agent, including applying the network, and for a routing daemon to become ready.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The BGP daemon that a router runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Software {
    /// BIRD 2.
    Bird,
    /// FRRouting.
    Frr,
    /// GoBGP, which does not install its routes in the kernel.
    Gobgp,
    /// ExaBGP, which has no routing table and logs every message that it receives.
    Exabgp,
}

/// Options for a new router.
#[derive(Debug, Clone)]
pub struct NewRouter {
    pub name: LabNode,
    /// The BGP daemon to run.
    pub software: Software,
    /// The router's AS number. Must not be 0.
    pub asn: u32,
    /// Number of the node interface whose link the router joins: 1 for `eth1`.
    pub uplink: u8,
    /// Networks that the router announces in addition to its own. Other routers may announce them too.
    pub networks: Vec<Cidr>,
}

/// A BGP router of a lab.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Router {
    pub name: LabNode,
    /// The BGP daemon that the router runs.
    pub software: Software,
    /// The router's AS number.
    #[serde(rename = "as")]
    pub asn: u32,
    /// Zero-based index that determines the router's addresses. Nodes and routers share one sequence.
    pub index: u32,
    /// Number of the node interface whose link the router is on: 1 for `eth1`.
    #[serde(default)]
    pub uplink: u8,
    /// The router's addresses on the link to the nodes, one for each address family that nodes have.
    pub addresses: Vec<IpAddr>,
    /// The networks that the router announces, each with the router's address in it (the first one).
    pub networks: Vec<InterfaceAddress>,
    /// Number of the rack that this router is the gateway of, counted from 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rack: Option<u8>,
}

impl Router {
    /// Returns the link that the router shares with nodes.
    pub(crate) fn link(&self, layout: Layout) -> u8 {
        self.rack.unwrap_or_else(|| layout.link_by(self.index, self.uplink))
    }
}

/// Adds a router, makes it a peer of the nodes, and waits until its sessions are up.
///
/// # Errors
/// Fails if the name is taken, the software is missing, the lab's network has no BGP, or a session does not come up. The router
/// is then removed completely.
pub fn add(lab: &LabName, new: &NewRouter) -> Result<Router> {
    require_root()?;
    new.software.check()?;
    let node_as = peers::bgp(&peers::network(lab)?)?.as_number.get();
    let router = claim(lab, new)?;
    let made = start(lab, &router, node_as).and_then(|()| {
        let peer = |address: &IpAddr| {
            let peer = BgpRouter::new(*address, new.asn)?;
            Some(BgpRouter { bfd: new.software.has_bfd(), ..peer })
        };
        peers::change_peers(lab, |peers| peers.extend(router.addresses.iter().filter_map(peer)))?;
        peers::wait_for_sessions(lab, &router)
    });
    if made.is_err() {
        // Report the original error, not an error from the cleanup.
        clear(lab, &router).ok();
    }
    made.map(|()| router)
}

/// Removes a router, and deletes it from the nodes' BGP peers.
///
/// # Errors
/// Fails if there is no such router, or if it cannot be removed completely.
pub fn remove(lab: &LabName, name: &LabNode) -> Result<()> {
    require_root()?;
    let state = state::load(lab)?;
    let router = state.routers.iter().find(|router| router.name == *name).with_context(|| {
        let names: Vec<&str> = state.routers.iter().map(|router| router.name.as_str()).collect();
        let known = if names.is_empty() { "none".into() } else { names.join(", ") };
        Usage(format!("lab {lab}: there is no router {name}; there are: {known}"))
    })?;
    if let Some(rack) = router.rack {
        bail!(Usage(format!("lab {lab}: {name} is the gateway of rack {rack}, so it cannot be removed")));
    }
    clear(lab, router)
}

impl Software {
    /// Returns the path of the daemon's executable, and the Debian package that contains it.
    fn program(self) -> (&'static str, &'static str) {
        match self {
            Software::Bird => (bird::PROGRAM, "bird2"),
            Software::Frr => (frr::PROGRAM, "frr"),
            Software::Gobgp => (gobgp::PROGRAM, "gobgpd"),
            Software::Exabgp => (exabgp::PROGRAM, "exabgp"),
        }
    }

    /// Whether the daemon writes its routes into the kernel, so that the router forwards packets.
    pub(crate) fn forwards(self) -> bool {
        matches!(self, Software::Bird | Software::Frr)
    }

    fn has_bfd(self) -> bool {
        matches!(self, Software::Bird | Software::Frr)
    }

    /// Fails if the daemon is not installed.
    pub(crate) fn check(self) -> Result<()> {
        let (program, package) = self.program();
        if Path::new(program).exists() {
            return Ok(());
        }
        bail!(Usage(format!("{program} is not installed here; on Debian: apt-get install {package}")));
    }
}

fn claim(lab: &LabName, new: &NewRouter) -> Result<Router> {
    state::change(lab, |state| {
        let NewRouter { name, software, asn, uplink, networks: others } = new.clone();
        if uplink >= state.uplinks {
            bail!(Usage(format!(
                "--uplink {uplink}: nodes have no eth{uplink}; bring up a lab where they do: tartan lab up --uplinks N"
            )));
        }
        let index = state.allocate_index(&name)?;
        let (mut addresses, mut networks) = (Vec::new(), Vec::new());
        for layout in state.layout().by_family() {
            addresses.push(layout.address_on(layout.link_by(index, uplink), index)?.address());
            networks.push(network_behind(layout.underlay, index)?);
        }
        for network in others {
            if !networks.iter().any(|own| own.family() == network.family()) {
                bail!(Usage(format!("--network {network}: nodes have no {} addresses", network.family())));
            }
            let first = network.nth(1).unwrap_or_else(|| network.first());
            networks.extend(InterfaceAddress::new(first, network.length()));
        }
        let router = Router { name, software, asn, index, uplink, addresses, networks, rack: None };
        state.routers.push(router.clone());
        Ok(router)
    })
}

/// Returns the network behind the router with this index, together with the router's address in it.
fn network_behind(family: Family, index: u32) -> Result<InterfaceAddress> {
    let text = match family {
        Family::Ipv4 => format!("{}/24", router_id(index)),
        Family::Ipv6 => format!("fd98:{index:x}::1/64"),
    };
    Ok(text.parse()?)
}

/// Returns the BGP identifier of the router with this index. It is unique within the lab.
fn router_id(index: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(ROUTER_NETWORKS_BASE.to_bits() + 256 * index)
}

/// Creates a router's namespace and starts its daemons. `network_as` is the AS number in the lab's ClusterNetwork.
pub(crate) fn start(lab: &LabName, router: &Router, network_as: u32) -> Result<()> {
    let state = state::load(lab)?;
    let (name, layout) = (router.name.as_str(), state.layout());
    match router.rack {
        Some(rack) => wire::plug_rack_router(lab, name, router.index, rack, layout)?,
        None => wire::plug_router(lab, name, router.index, router.uplink, layout)?,
    }
    let node_as = state.racks.and_then(|design| design.node_as(router.link(layout))).unwrap_or(network_as);
    let netns = wire::open(&lab.netns(router.name.as_str()))?;
    netns::run_in(netns.as_fd(), wire::forward)??;
    let mut rtnl = Rtnl::open_in(netns.as_fd())?;
    for network in &router.networks {
        rtnl.add_address(&"lo".parse()?, *network)?;
    }
    let files = lab.files(&router.name);
    let folder = files.directory();
    fs::create_dir_all(folder).with_context(|| format!("cannot create {}", folder.display()))?;
    let log = File::create(files.log()).with_context(|| format!("cannot write {}", files.log().display()))?;
    let logged = |command: &mut Command| -> Result<()> {
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log.try_clone()?);
        Ok(())
    };
    for Daemon { mut command, socket, startup_commands } in
        Setup::new(&state, router, node_as, folder)?.daemons()?
    {
        logged(command.current_dir("/").process_group(0))?;
        spawn_in(netns.as_fd(), &mut command)?;
        let is_ready = || socket.as_ref().is_none_or(|socket| UnixStream::connect(socket).is_ok());
        let mut is_done = process::wait_until(RESPONSE_TIMEOUT, is_ready);
        for mut order in startup_commands {
            logged(&mut order)?;
            // Retry, because the daemon may listen on its socket before it accepts commands.
            let is_taken = || order.status().is_ok_and(|status| status.success());
            is_done = is_done && process::wait_until(RESPONSE_TIMEOUT, is_taken);
        }
        if !is_done {
            let program = Path::new(command.get_program()).display();
            let error = anyhow!("{program} did not respond within {} s", RESPONSE_TIMEOUT.as_secs());
            return Err(agent::with_log(lab, &router.name, &error));
        }
    }
    Ok(())
}

/// A program that a router runs.
struct Daemon {
    command: Command,
    /// The socket that the daemon listens on once it is ready. `None` if readiness cannot be observed.
    socket: Option<PathBuf>,
    /// Commands to run after startup, for settings that the configuration file cannot express.
    startup_commands: Vec<Command>,
}

/// The inputs for generating the configuration of a router's daemons.
struct Setup<'a> {
    router: &'a Router,
    node_as: u32,
    /// The subnets of the link that the router shares with nodes, one for each address family.
    links: Vec<Cidr>,
    /// The nodes' addresses on the link that they share with the router.
    nodes: Vec<IpAddr>,
    /// For the router of a rack, the routers of the other racks, once for each family.
    spine: Vec<Neighbor>,
    folder: &'a Path,
}

/// The router of another rack.
struct Neighbor {
    rack: u8,
    asn: u32,
    family: Family,
    address: IpAddr,
}

impl<'a> Setup<'a> {
    fn new(state: &State, router: &'a Router, node_as: u32, folder: &'a Path) -> Result<Setup<'a>> {
        let (mut links, mut nodes, mut spine) = (Vec::new(), Vec::new(), Vec::new());
        let link_of = |index: u32| state.layout().link_by(index, router.uplink);
        let link = router.link(state.layout());
        for layout in state.layout().by_family() {
            links.push(layout.address_on(link, router.index)?.network());
            for node in state.nodes.iter().filter(|node| link_of(node.index) == link) {
                nodes.push(layout.address_on(link, node.index)?.address());
            }
            for other in
                state.routers.iter().filter(|other| router.rack.is_some() && other.name != router.name)
            {
                let address = layout.address_on(wire::SPINE, other.index)?.address();
                spine.extend(other.rack.map(|rack| Neighbor {
                    rack,
                    asn: other.asn,
                    family: layout.underlay,
                    address,
                }));
            }
        }
        Ok(Setup { router, node_as, links, nodes, spine, folder })
    }

    /// Whether the router passes the routes that it learns on to the nodes.
    fn relays(&self) -> bool {
        self.router.rack.is_some()
    }

    /// Whether the router acts as a route reflector, which it does if the nodes of its rack are in its AS.
    fn reflects(&self) -> bool {
        self.relays() && self.node_as == self.router.asn
    }

    /// Returns the routers of the other racks in one family.
    fn neighbors(&self, family: Family) -> impl Iterator<Item = &Neighbor> {
        self.spine.iter().filter(move |neighbor| neighbor.family == family)
    }

    /// Writes the configuration files, and returns the daemons in start order.
    fn daemons(&self) -> Result<Vec<Daemon>> {
        match self.router.software {
            Software::Bird => bird::daemons(self),
            Software::Frr => frr::daemons(self),
            Software::Gobgp => gobgp::daemons(self),
            Software::Exabgp => exabgp::daemons(self),
        }
    }

    fn write(&self, name: &str, text: &str) -> Result<PathBuf> {
        let path = self.folder.join(name);
        fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
        Ok(path)
    }

    fn router_id(&self) -> Ipv4Addr {
        router_id(self.router.index)
    }

    /// Returns each address family of the nodes' link, with the link's subnet.
    fn families(&self) -> impl Iterator<Item = (Family, Cidr)> {
        self.links.iter().map(|link| (link.family(), *link))
    }

    /// Formats each of the router's networks in `family` with `text`, and concatenates the results.
    fn behind(&self, family: Family, text: impl Fn(Cidr) -> String) -> String {
        let networks = self.router.networks.iter().map(InterfaceAddress::network);
        networks.filter(|network| network.family() == family).map(text).collect()
    }
}

/// Stops a router, and removes its BGP peer entries, faults, namespace and files.
fn clear(lab: &LabName, router: &Router) -> Result<()> {
    let netns = lab.netns(router.name.as_str());
    let told = peers::change_peers(lab, |peers| {
        peers.retain(|peer| !router.addresses.contains(&peer.address));
    });
    let is_told = told.is_ok();
    let results = [
        told,
        // This must run while the lab's state still records the router's interfaces.
        fault::forget_node(lab, &router.name),
        end_processes(std::slice::from_ref(&netns)),
        netns::remove(&netns).map(drop).map_err(Into::into),
        remove_folder(lab.files(&router.name).directory()),
        // Keep the router in the state if the nodes still have it as a peer, so that the removal can be retried.
        state::change(lab, |state| {
            state.routers.retain(|other| !is_told || other.name != router.name);
            Ok(())
        }),
    ];
    gather(&format!("router {} is removed, but with errors", router.name), results)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the daemon configuration that `config` generates for a router with index 257.
    fn written(config: fn(&Setup<'_>) -> String) -> String {
        let router = Router {
            name: "r1".parse().unwrap(),
            software: Software::Bird,
            asn: 65000,
            index: 257,
            uplink: 0,
            addresses: vec!["172.30.1.8".parse().unwrap(), "fd00:30::102".parse().unwrap()],
            networks: vec!["198.19.1.1/24".parse().unwrap(), "fd98:101::1/64".parse().unwrap()],
            rack: None,
        };
        let links = vec!["172.30.0.0/16".parse().unwrap(), "fd00:30::/64".parse().unwrap()];
        let nodes = vec!["172.30.0.1".parse().unwrap(), "fd00:30::1".parse().unwrap()];
        config(&Setup {
            router: &router,
            node_as: 64512,
            links,
            nodes,
            spine: Vec::new(),
            folder: Path::new("/x"),
        })
    }

    #[test]
    fn daemon_configs_accept_every_node_on_the_link() {
        type Write = fn(&Setup<'_>) -> String;
        let daemons: [(Write, [&str; 2]); 4] = [
            (bird::config, ["neighbor range 172.30.0.0/16 as 64512;", "route 198.19.1.0/24"]),
            (frr::config, ["bgp listen range 172.30.0.0/16 peer-group nodes-ipv4", "network 198.19.1.0/24"]),
            (gobgp::config, ["prefix = \"172.30.0.0/16\"", "prefix = \"fd00:30::/64\""]),
            (exabgp::config, ["neighbor 172.30.0.1 {", "route 198.19.1.0/24 next-hop self"]),
        ];
        for (config, lines) in daemons {
            let text = written(config);
            for part in lines.into_iter().chain(["198.19.1.1", "65000", "64512"]) {
                assert!(text.contains(part), "{part}: {text}");
            }
        }
    }

    #[test]
    fn guide_commands_match_the_generated_configs() {
        let guide = include_str!("../../../docs/guides/lab.md");
        for (config, text, command) in [
            (written(bird::config), "passive on;", "sed -i 's/passive on;/"),
            (written(frr::config), "neighbor nodes-ipv4 peer-group", "no neighbor nodes-ipv4 peer-group"),
        ] {
            assert!(config.contains(text), "{text}: {config}");
            assert!(guide.contains(command), "{command}");
        }
    }
}
