//! Adds, removes and reboots nodes of a running lab.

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
use crate::{agent, cni, fault, machine, pod, racks, store, up, wire};

/// Adds a node, and waits until it is connected to all other nodes.
///
/// # Errors
/// Fails if the name is in use or the agent does not start. The new node is then removed again.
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
        // Report the original error. `down` removes anything that this cleanup misses.
        clear(lab, name).ok();
    }
    made
}

/// Removes a node: deletes its pods through the CNI plugin, stops its agent, and removes its namespace. The store keeps the
/// node's record until its lease expires.
///
/// # Errors
/// Fails if the node does not exist, or part of it cannot be removed.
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

/// Simulates a power loss and restart of a node. Its pods and kernel state are lost without a CNI DEL, but its disk is kept.
/// Waits until all nodes are connected again.
///
/// # Errors
/// Fails if the node does not exist or does not start.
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
    // BPF pins live in memory, so a reboot removes them too.
    remove_folder(&lab.files(name).directory().join(tartan_kernel::PROGRAMS))?;
    machine::reboot(lab, name)?;
    plug(lab, node, state.layout())?;
    agent::start(lab, name, programs)?;
    if store::is_stopped(&state) {
        return agent::wait_for_answer(lab, name, up::patience(1), &|| Ok(()));
    }
    wait_for_all(&state::load(lab)?)
}

/// Waits until every agent that no fault has stopped is healthy, and has all the other running agents up as peers.
///
/// # Errors
/// Fails if an agent has exited or is not ready in time. The error includes the end of its log.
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

/// Creates a node's namespace, and connects it to the lab's network or to its NAT router.
pub(crate) fn plug(lab: &LabName, node: &NodeState, layout: Layout) -> Result<()> {
    match &node.behind {
        Some(router) => wire::plug_behind(lab, node.name.as_str(), node.index, router.as_str(), layout),
        None => wire::plug(lab, node.name.as_str(), node.index, layout),
    }
}

/// Records a new node in the lab's state. Returns the node, and its NAT router if that is also new.
fn claim(lab: &LabName, name: &LabNode, behind: Option<&Behind>) -> Result<(NodeState, Option<NatRouter>)> {
    state::change(lab, |state| {
        if behind.is_some() && state.racks.is_some() {
            bail!(Usage("--behind-nat: a lab with racks cannot have nodes behind NAT".into()));
        }
        let new_router = behind.map(|behind| nat::claim(state, behind)).transpose()?.flatten();
        let (index, layout) = (state.allocate_index(name)?, state.layout());
        let address =
            if behind.is_some() { layout.private_address(index) } else { layout.node_address(index) }?;
        let behind = behind.map(|behind| behind.router.clone());
        let node = NodeState { name: name.clone(), index, address: address.address(), behind };
        state.nodes.push(node.clone());
        Ok((node, new_router))
    })
}

/// Stops a node's agent and all its other processes, and removes its namespace and files.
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
