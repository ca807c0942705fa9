//! Nodes that come and go while a lab is up.

use anyhow::{Context, Result, anyhow, bail};
use nix::sys::signal::Signal;
use tartan_kernel::netns;

use crate::down::{end_processes, remove_folder};
use crate::error::{Usage, gather, require_root};
use crate::names::{LabName, LabNode};
use crate::nat::{self, Behind, NatRouter};
use crate::programs::Programs;
use crate::state::{self, NodeState, State};
use crate::wire::Layout;
use crate::{agent, cni, fault, machine, pod, racks, up, wire};

/// Adds a node, and waits until it and the others have found each other.
///
/// # Errors
/// When the name is taken, or the agent does not come up; nothing of the node is left then.
pub fn add(lab: &LabName, name: &LabNode, behind: Option<&Behind>, programs: &Programs) -> Result<()> {
    require_root()?;
    let (node, new_router) = claim(lab, name, behind)?;
    let state = state::load(lab)?;
    let contact = state.nodes.iter().find(|other| other.name != *name && other.behind.is_none());
    let store = state.store.settings(lab, state.underlay, contact.map(|other| other.address))?;
    let made = new_router
        .map_or(Ok(()), |router| nat::create(&state, &router))
        .and_then(|()| racks::introduce(&state, &node))
        .and_then(|()| up::prepare(lab, &node, state.layout(), &store, programs))
        .and_then(|()| agent::start(lab, name, programs))
        .with_context(|| format!("node {name}"))
        .and_then(|()| wait_for_all(&state));
    if made.is_err() {
        // The first error is the one to tell; `down` finds what this may leave.
        clear(lab, name).ok();
    }
    made
}

/// Removes a node: its pods through the plugin, its agent, its namespace. The store keeps its record until its lease
/// ends.
///
/// # Errors
/// When there is no such node, or something of it cannot be taken away.
pub fn remove(lab: &LabName, name: &LabNode) -> Result<()> {
    require_root()?;
    let state = state::load(lab)?;
    state.node(name)?;
    let agent_runs = agent::pid(lab, name).is_some();
    let mut results = Vec::new();
    for pod in state.pods.iter().filter(|pod| pod.node == *name) {
        if agent_runs {
            results.push(cni::del(lab, pod));
        }
        results.extend([pod::clear(lab, &pod.name), pod::forget(lab, &pod.name)]);
    }
    results.push(clear(lab, name));
    gather(&format!("node {name} is removed, but with errors"), results)
}

/// Cuts a node's power and starts it again. Its pods and everything in its kernel are gone, without a DEL; its disk stays. Waits
/// until all have found each other again.
///
/// # Errors
/// When there is no such node, or it does not come up.
pub fn reboot(lab: &LabName, name: &LabNode, programs: &Programs) -> Result<()> {
    require_root()?;
    let state = state::load(lab)?;
    let node = state.node(name)?;
    agent::end(lab, name, Signal::SIGKILL)?;
    for pod in state.pods.iter().filter(|pod| pod.node == *name) {
        pod::clear(lab, &pod.name)?;
        pod::forget(lab, &pod.name)?;
    }
    let netns = lab.netns(name.as_str());
    end_processes(std::slice::from_ref(&netns))?;
    match &node.behind {
        Some(router) => wire::unplug_behind(lab, node.index, router.as_str())?,
        None => wire::unplug(lab, node.index, state.layout())?,
    }
    netns::remove(&netns)?;
    // What is kept in memory is gone, too.
    remove_folder(&lab.files(name).directory().join(tartan_kernel::PROGRAMS))?;
    machine::reboot(lab, name)?;
    plug(lab, node, state.layout())?;
    agent::start(lab, name, programs)?;
    wait_for_all(&state::load(lab)?)
}

/// Waits until every agent that nobody ended is healthy and has all others up.
///
/// # Errors
/// When one has ended or is not in time; with the end of its log.
pub fn wait_for_all(state: &State) -> Result<()> {
    let running: Vec<&NodeState> = state.running().collect();
    let all_run = || {
        let ended = running.iter().find(|node| agent::pid(&state.name, &node.name).is_none());
        ended.map_or(Ok(()), |NodeState { name, .. }| {
            let error = anyhow!(
                "its agent exited without an injected fault: it left the cluster, was uninstalled, or crashed; \
                 `tartan lab node rm {name} --lab {}` removes the node",
                state.name
            );
            Err(agent::with_log(&state.name, name, &error))
        })
    };
    let peers = running.len().saturating_sub(1);
    for node in &running {
        agent::wait_until_healthy(&state.name, &node.name, peers, up::patience(running.len()), &all_run)?;
    }
    Ok(())
}

/// Creates a node's namespace, and plugs it into the wire or into its NAT router.
pub(crate) fn plug(lab: &LabName, node: &NodeState, layout: Layout) -> Result<()> {
    match &node.behind {
        Some(router) => wire::plug_behind(lab, node.name.as_str(), node.index, router.as_str(), layout),
        None => wire::plug(lab, node.name.as_str(), node.index, layout),
    }
}

/// Records a new node, and returns it with its NAT router if that is new, too.
fn claim(lab: &LabName, name: &LabNode, behind: Option<&Behind>) -> Result<(NodeState, Option<NatRouter>)> {
    state::change(lab, |state| {
        if behind.is_some() && state.racks.is_some() {
            bail!(Usage("--behind-nat: a lab with racks cannot have nodes behind NAT".into()));
        }
        let new_router = behind.map(|behind| nat::claim(state, behind)).transpose()?.flatten();
        let (index, layout) = (state.take_number(name)?, state.layout());
        let address =
            if behind.is_some() { layout.private_address(index) } else { layout.node_address(index) }?;
        let behind = behind.map(|behind| behind.router.clone());
        let node = NodeState { name: name.clone(), index, address: address.address(), behind };
        state.nodes.push(node.clone());
        Ok((node, new_router))
    })
}

/// Ends a node's agent and whatever else runs there, and takes away its namespace and its files.
fn clear(lab: &LabName, name: &LabNode) -> Result<()> {
    let netns = lab.netns(name.as_str());
    let results = [
        agent::end(lab, name, Signal::SIGTERM),
        end_processes(std::slice::from_ref(&netns)),
        netns::remove(&netns).map(drop).map_err(Into::into),
        remove_folder(lab.files(name).directory()),
        state::change(lab, |state| {
            state.nodes.retain(|node| node.name != *name);
            Ok(())
        }),
        fault::forget_node(lab, name),
        nat::remove_unused(lab),
    ];
    gather("cannot clean up the node", results)
}
