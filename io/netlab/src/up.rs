//! Creates a lab: the underlay network, nodes, agents and pods.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Error, Result, bail};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use tartan_api::rpc::{Failure, FailureCode, Request};
use tartan_api::verb::Applied;
use tartan_model::{Family, NetworkName, Path, PodName};
use tartan_objects::network::Network;
use tartan_objects::object::Object;

use crate::down::{down, namespaces};
use crate::error::{Interrupted, Usage, require_root};
use crate::names::{LabName, LabNode};
use crate::pod::{self, NewPod};
use crate::programs::Programs;
use crate::progress::Progress;
use crate::racks::{self, Racks};
use crate::state::{self, MAX_NODES, MAX_PODS, NodeState, State};
use crate::store::LabStore;
use crate::wire::Layout;
use crate::{agent, cni, demo, network, parallel, rootless, shared, wire};

/// Number of pods that are created in parallel.
const PARALLEL_PODS: usize = 16;
/// Base timeout for the agents to become ready. `READY_TIMEOUT_PER_NODE` is added for each node.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
const READY_TIMEOUT_PER_NODE: Duration = Duration::from_millis(500);
/// Timeout for writing the lab's ClusterNetwork to the store.
const APPLY_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay before applying the ClusterNetwork again if the agent was not ready.
const APPLY_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Options for a new lab.
#[derive(Debug, Clone)]
pub struct Options {
    /// The lab's name.
    pub lab: LabName,
    /// The preset for the lab's network.
    pub preset: String,
    /// The pods' address families. Must not be empty.
    pub families: Vec<Family>,
    /// The address family of the traffic between nodes.
    pub underlay: Family,
    /// True if nodes have both IPv4 and IPv6 addresses.
    pub is_dual: bool,
    /// Number of links that the nodes are spread over, from 1 to [`wire::MAX_LINKS`]. A router connects the links.
    pub links: u8,
    /// Number of interfaces per node. `links * uplinks` must not exceed [`wire::MAX_LINKS`].
    pub uplinks: u8,
    /// Makes each link a rack with a BGP router of its own.
    pub racks: Option<Racks>,
    /// Number of nodes, from 1 to [`MAX_NODES`].
    pub nodes: u32,
    /// Number of pods per node. The total must not exceed [`MAX_PODS`].
    pub pods: u32,
    /// The kind of datastore that the agents use.
    pub store: LabStore,
    /// Overrides for the preset, each as `key=value`.
    pub settings: Vec<String>,
    /// True to keep the lab, instead of removing it, if bringing it up fails.
    pub keep: bool,
    /// Whether to add the demo application, the shop in [`crate::demo`].
    pub demo: bool,
}

/// Brings a lab up, and waits until every agent is healthy and every pod exists. The lab is removed again after an
/// interruption, and after a failure unless `options.keep` is set.
///
/// # Errors
/// Returns [`Usage`] if the lab is already up or the options are invalid, and [`Interrupted`] after a signal. Errors from nodes
/// are passed on.
pub fn up(options: &Options, programs: &Programs) -> Result<State> {
    require_root()?;
    let network = check(options)?;
    claim(&options.lab)?;
    let interruption = Interruption::watch()?;
    let built = LabBuilder { options, programs, interruption: &interruption, progress: Progress::new() }
        .build(network);
    match built {
        Err(error) if options.keep && !error.is::<Interrupted>() => Err(error),
        // After a signal, report the interruption instead of the error that it may have caused.
        Err(error) => {
            let error = if interruption.is_signaled() { Interrupted.into() } else { error };
            match down(&options.lab) {
                Ok(_) => Err(error),
                Err(also) => Err(error.context(format!("{also:#}"))),
            }
        }
        built => built,
    }
}

fn check(options: &Options) -> Result<Object> {
    let Options { nodes, pods, .. } = *options;
    if !(1..=MAX_NODES).contains(&nodes) {
        bail!(Usage(format!("--nodes {nodes}: a lab has 1 to {MAX_NODES} nodes")));
    }
    if !(1..=wire::MAX_LINKS).contains(&options.links) {
        let what = if options.racks.is_some() { "racks" } else { "links" };
        bail!(Usage(format!("--{what} {}: a lab has 1 to {} {what}", options.links, wire::MAX_LINKS)));
    }
    if options.uplinks == 0 || options.links.saturating_mul(options.uplinks) > wire::MAX_LINKS {
        bail!(Usage(format!(
            "--uplinks {}: with {} links a node has 1 to {}",
            options.uplinks,
            options.links,
            wire::MAX_LINKS / options.links
        )));
    }
    if nodes.saturating_mul(pods) > MAX_PODS {
        bail!(Usage(format!(
            "--pods {pods}: the count is per node, and a lab has at most {MAX_PODS} pods in total"
        )));
    }
    options.store.check()?;
    let network = network::build(&options.preset, &options.families, &options.settings)?;
    let resolved = resolve(&network)?;
    racks::check(options, &resolved)?;
    if rootless::is_inside()
        && resolved.paths.contains(&Path::Sleeve)
        && let Err(error) = File::options().read(true).write(true).open("/dev/net/tun")
    {
        bail!(Usage(format!(
            "this network needs /dev/net/tun: {error}; start the lab as root, or give all users access, as udev does: sudo chmod 666 /dev/net/tun"
        )));
    }
    if options.demo && !resolved.enforces_policies() {
        bail!(Usage("--demo needs network policy: remove --set policy=false".into()));
    }
    Ok(network)
}

fn resolve(network: &Object) -> Result<Network> {
    let Object::ClusterNetwork(network) = network else { bail!("the lab's network is not a ClusterNetwork") };
    Ok(network.resolve()?)
}

/// Reserves the lab's name by creating its directory. If two processes bring up the same lab at once, only one succeeds.
fn claim(lab: &LabName) -> Result<()> {
    let taken = || {
        Usage(format!(
            "lab {lab} is already up, or was not fully removed; take it down: tartan lab down --lab {lab}; or start \
             a second lab: tartan lab up --lab OTHER"
        ))
    };
    if !namespaces(lab)?.is_empty() || !shared::join(lab)? {
        bail!(taken());
    }
    Ok(())
}

struct LabBuilder<'a> {
    options: &'a Options,
    programs: &'a Programs,
    interruption: &'a Interruption,
    progress: Progress,
}

impl LabBuilder<'_> {
    fn build(&self, network: Object) -> Result<State> {
        let nodes = self.nodes()?;
        self.make_nodes(&nodes)?;
        if let Some(Racks { software, .. }) = self.options.racks {
            self.progress.step(1, &format!("starting the routers of {} racks", self.options.links));
            racks::start_routers(&self.options.lab, software, &resolve(&network)?)?;
            self.progress.tick();
        }
        self.start_agents(&nodes, network.clone())?;
        self.make_pods(&nodes)?;
        let shop = self.make_demo(&nodes, network)?;
        // Adding a pod may have allocated an address block to its node, and the other nodes must learn of that block.
        self.wait_for_agents(&nodes, "waiting until every agent has learned of every pod")?;
        demo::start(&self.options.lab, shop, self.programs)?;
        state::load(&self.options.lab)
    }

    fn layout(&self) -> Layout {
        let Options { underlay, is_dual, links, uplinks, .. } = *self.options;
        Layout { underlay, is_dual, links, uplinks, has_racks: self.options.racks.is_some() }
    }

    fn nodes(&self) -> Result<Vec<NodeState>> {
        let node = |index| {
            let address = self.layout().node_address(index)?.address();
            Ok(NodeState { name: LabNode::numbered(index + 1), index, address, behind: None })
        };
        (0..self.options.nodes).map(node).collect()
    }

    fn make_nodes(&self, nodes: &[NodeState]) -> Result<()> {
        let Options { lab, preset, families, underlay, is_dual, links, uplinks, store, settings, .. } =
            self.options;
        state::create(&State {
            name: lab.clone(),
            preset: preset.clone(),
            families: families.clone(),
            underlay: *underlay,
            is_dual: *is_dual,
            store: *store,
            links: *links,
            uplinks: *uplinks,
            racks: self.options.racks.map(|racks| racks.design),
            settings: settings.clone(),
            next_index: self.options.nodes,
            nodes: nodes.to_vec(),
            routers: Vec::new(),
            nat_routers: Vec::new(),
            pods: Vec::new(),
            faults: Vec::new(),
        })?;
        self.progress.step(nodes.len(), &format!("creating the underlay network and {} nodes", nodes.len()));
        wire::create(lab, self.layout())?;
        if rootless::is_inside() {
            rootless::start_holder(lab, self.programs)?;
        }
        store.start(lab, *underlay)?;
        if self.options.preset == "weave" {
            crate::store::make_password(lab)?;
        }
        let first = nodes.first();
        for node in nodes {
            self.interruption.check()?;
            let other = first.filter(|first| first.name != node.name).map(|first| first.address);
            let store = store.settings(lab, *underlay, other)?;
            prepare(lab, node, self.layout(), &store, self.programs)
                .with_context(|| format!("node {}", node.name))?;
            self.progress.tick();
        }
        Ok(())
    }

    fn start_agents(&self, nodes: &[NodeState], network: Object) -> Result<()> {
        let lab = &self.options.lab;
        self.progress.step(nodes.len(), &format!("starting {} agents", nodes.len()));
        for node in nodes {
            agent::start(lab, &node.name, self.programs).with_context(|| format!("node {}", node.name))?;
            self.progress.tick();
        }
        let Some(NodeState { name: first, .. }) = nodes.first() else { return Ok(()) };
        agent::wait_for_answer(lab, first, READY_TIMEOUT, &|| self.interruption.check())?;
        let mut objects = racks::objects(&state::load(lab)?)?;
        objects.push(network);
        self.apply(first, objects)
            .map_err(|error| agent::with_log(lab, first, &error.context("the network was not applied")))?;
        self.wait_for_agents(nodes, "waiting until every agent is healthy and has all its peers up")
    }

    /// Applies objects through a node's agent. Retries on `TryAgain`, because an agent accepts requests before it has created
    /// its gossip mesh.
    fn apply(&self, node: &LabNode, objects: Vec<Object>) -> Result<()> {
        let (request, deadline) = (Request::Apply { objects }, Instant::now() + APPLY_TIMEOUT);
        let is_early = |error: &Error| {
            let failure = error.downcast_ref::<Failure>();
            failure.is_some_and(|failure| failure.code == FailureCode::TryAgain) && Instant::now() < deadline
        };
        loop {
            self.interruption.check()?;
            match agent::ask::<Vec<Applied>>(&self.options.lab, node, &request, APPLY_TIMEOUT) {
                Err(error) if is_early(&error) => sleep(APPLY_RETRY_INTERVAL),
                other => return other.map(drop),
            }
        }
    }

    fn wait_for_agents(&self, nodes: &[NodeState], text: &str) -> Result<()> {
        self.progress.step(nodes.len(), text);
        let deadline = Instant::now() + patience(nodes.len());
        for node in nodes {
            let left = deadline.saturating_duration_since(Instant::now()).max(Duration::from_secs(1));
            let stop = || self.interruption.check();
            agent::wait_until_healthy(&self.options.lab, &node.name, nodes.len() - 1, left, &stop)?;
            self.progress.tick();
        }
        Ok(())
    }

    fn make_pods(&self, nodes: &[NodeState]) -> Result<()> {
        let lab = &self.options.lab;
        let pods = self.pods(nodes)?;
        if pods.is_empty() && self.options.demo {
            return Ok(());
        }
        self.progress.step(pods.len(), &format!("adding {} pods through the plugin", pods.len()));
        parallel::each(pods, PARALLEL_PODS, |new| {
            self.interruption.check()?;
            pod::add(lab, &new, self.programs).map_err(|error| agent::with_log(lab, &new.node, &error))?;
            self.progress.tick();
            Ok(())
        })
    }

    /// Adds the demo's pods and policies if the demo was requested. Returns the pods' names.
    fn make_demo(&self, nodes: &[NodeState], network: Object) -> Result<Vec<PodName>> {
        if !self.options.demo {
            return Ok(Vec::new());
        }
        self.progress.step(1, "adding the demo's pods and policies");
        let names: Vec<LabNode> = nodes.iter().map(|node| node.name.clone()).collect();
        demo::build(&self.options.lab, &names, network, self.programs).inspect(|_| self.progress.tick())
    }

    /// Returns the pods to create, spread round-robin: `default/p1` on the first node, `default/p2` on the second, and so on.
    fn pods(&self, nodes: &[NodeState]) -> Result<Vec<NewPod>> {
        let network: NetworkName = "default".parse()?;
        let count = nodes.len() * self.options.pods as usize;
        let pod = |(number, node): (usize, &NodeState)| {
            let name = format!("default/p{}", number + 1).parse()?;
            let (node, network) = (node.name.clone(), network.clone());
            Ok(NewPod { name, node, network, labels: BTreeMap::new() })
        };
        nodes.iter().cycle().take(count).enumerate().map(pod).collect()
    }
}

/// Creates a node's namespace and configuration files, without starting its agent.
pub(crate) fn prepare(
    lab: &LabName,
    node: &NodeState,
    layout: Layout,
    store: &str,
    programs: &Programs,
) -> Result<()> {
    crate::node::plug(lab, node, layout)?;
    agent::configure(lab, &node.name, store)?;
    cni::configure(lab, &node.name, programs)
}

/// Returns the timeout for the agents of this many nodes to discover each other.
pub(crate) fn patience(nodes: usize) -> Duration {
    READY_TIMEOUT + READY_TIMEOUT_PER_NODE * nodes as u32
}

/// Detects a request to stop: SIGINT (Ctrl-C), SIGTERM or SIGHUP.
struct Interruption {
    is_signaled: Arc<AtomicBool>,
    signals: Vec<signal_hook::SigId>,
}

impl Interruption {
    fn watch() -> Result<Interruption> {
        let is_signaled = Arc::new(AtomicBool::new(false));
        let signals = [SIGINT, SIGTERM, SIGHUP]
            .map(|signal| signal_hook::flag::register(signal, Arc::clone(&is_signaled)))
            .into_iter()
            .collect::<Result<_, _>>()
            .context("cannot watch for signals")?;
        Ok(Interruption { is_signaled, signals })
    }

    fn is_signaled(&self) -> bool {
        self.is_signaled.load(Ordering::Relaxed)
    }

    fn check(&self) -> Result<()> {
        if self.is_signaled() { Err(Interrupted.into()) } else { Ok(()) }
    }
}

impl Drop for Interruption {
    fn drop(&mut self) {
        for signal in self.signals.drain(..) {
            signal_hook::low_level::unregister(signal);
        }
    }
}
