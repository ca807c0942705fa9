//! Fault injection for a lab: dropping packets on the wire (the network between nodes), and stopping agents.
//!
//! `lab.json` lists the active faults. All network faults are written to the kernel together from that list, under its lock, so
//! adding, removing and rewriting faults share one code path.

mod blocked_traffic;
mod kind;
mod rules;

use anyhow::{Context, Result, bail};
use nix::sys::signal::Signal;

use crate::error::{Usage, gather, require_root};
use crate::names::{LabName, LabNode};
use crate::programs::Programs;
use crate::state::{self, State};
use crate::{agent, node, up};

pub use kind::{End, Fault, Pair};

/// Injects a fault.
///
/// # Errors
/// Returns [`Usage`] if the fault is invalid for the lab or already active. Also fails if the kernel refuses, or an agent does
/// not exit.
pub fn add(lab: &LabName, fault: &Fault) -> Result<()> {
    require_root()?;
    state::change(lab, |state| {
        fault.check(state)?;
        reject_cross_link_fault(state, fault)?;
        reject_duplicate_fault(state, fault)?;
        change_faults(state, |faults| faults.push(fault.clone()))?;
        // Stop the agent before the fault is saved, so that a command that removes the fault always finds the agent stopped.
        match fault {
            Fault::Kill { node } => agent::end(lab, node, Signal::SIGKILL),
            Fault::Stop { node } => agent::end(lab, node, Signal::SIGTERM),
            _ => Ok(()),
        }
    })
}

/// Removes one fault. If the fault stopped an agent, restarts the agent and waits until it responds.
///
/// # Errors
/// Returns [`Usage`] if the fault is not active. Also fails if the kernel refuses or the agent does not start, and the fault
/// then stays active.
pub fn remove(lab: &LabName, fault: &Fault, programs: &Programs) -> Result<()> {
    require_root()?;
    let state = state::load(lab)?;
    if !state.faults.iter().any(|other| other.is_same(fault)) {
        bail!(Usage(format!(
            "lab {lab}: the fault `{fault}` is not active; `tartan lab status --lab {lab}` lists the active faults"
        )));
    }
    if let Some(name) = fault.ended() {
        restart_agents(lab, &state, &[name], programs)?;
    }
    forget(lab, |other| other.is_same(fault))
}

/// Removes all faults and returns them. Restores the network first, then restarts the agents that faults stopped, and waits
/// until all agents are healthy. If an agent does not start, its fault stays active.
///
/// # Errors
/// Fails if an agent does not start. The error includes the end of its log.
pub fn clear(lab: &LabName, programs: &Programs) -> Result<Vec<Fault>> {
    require_root()?;
    let state = state::load(lab)?;
    forget(lab, |fault| fault.ended().is_none())?;
    let ended: Vec<&LabNode> = state.faults.iter().filter_map(Fault::ended).collect();
    restart_agents(lab, &state, &ended, programs)?;
    node::wait_for_all(&state::load(lab)?)?;
    Ok(state.faults)
}

/// Removes the faults that involve a node or router that has been removed.
///
/// # Errors
/// Fails if the kernel refuses.
pub(crate) fn forget_node(lab: &LabName, name: &LabNode) -> Result<()> {
    forget(lab, |fault| fault.concerns(name))
}

/// Rejects a network fault whose ends are not on the same link. Faults are applied where a bridge forwards frames between
/// ports, and frames are not bridged between links.
fn reject_cross_link_fault(state: &State, fault: &Fault) -> Result<()> {
    let links = state.links;
    let Some(pair) = fault.pair() else {
        if links > 1 && fault.ended().is_none() {
            bail!(Usage(format!("{fault}: this lab has {links} links; specify two nodes on the same link")));
        }
        return Ok(());
    };
    if let (End::Node(name), End::Outside) | (End::Outside, End::Node(name)) = (&pair.from, &pair.to)
        && state.racks.is_some()
        && !state.routers.iter().any(|router| router.name == *name && router.rack.is_some())
    {
        bail!(Usage(format!(
            "{fault}: {name} is in a rack; specify the rack's router instead of one of the two"
        )));
    }
    if let (End::Node(a), End::Node(b)) = (&pair.from, &pair.to)
        && state.joined(a, b)?.is_none()
    {
        bail!(Usage(format!(
            "{fault}: the nodes are on different links; specify two nodes on the same link"
        )));
    }
    Ok(())
}

fn reject_duplicate_fault(state: &State, fault: &Fault) -> Result<()> {
    if let Some(other) = state.faults.iter().find(|other| other.clashes(fault)) {
        bail!(Usage(format!(
            "lab {0}: the fault `{other}` is already active; remove it: tartan lab fault rm {other} --lab {0}",
            state.name
        )));
    }
    Ok(())
}

fn forget(lab: &LabName, is_healed: impl Fn(&Fault) -> bool) -> Result<()> {
    state::change(lab, |state| change_faults(state, |faults| faults.retain(|fault| !is_healed(fault))))
}

/// Changes the list of active faults, and updates the wire's rules to match.
fn change_faults(state: &mut State, change: impl FnOnce(&mut Vec<Fault>)) -> Result<()> {
    let before = state.faults.clone();
    change(&mut state.faults);
    rules::write(state, &before)
}

/// Starts the agents of all these nodes, then waits for each. Removes the fault of each agent that responds.
fn restart_agents(lab: &LabName, state: &State, nodes: &[&LabNode], programs: &Programs) -> Result<()> {
    let start = |name: &&LabNode| match agent::pid(lab, name) {
        Some(_) => Ok(()),
        // An agent that another process killed may still hold its files, so wait for it to exit first.
        None => agent::end(lab, name, Signal::SIGKILL)
            .and_then(|()| agent::start(lab, name, programs))
            .with_context(|| format!("node {name}")),
    };
    let started: Vec<Result<()>> = nodes.iter().map(start).collect();
    let patience = up::patience(state.nodes.len());
    let answered = nodes.iter().zip(started).map(|(name, started)| {
        started?;
        agent::wait_for_answer(lab, name, patience, &|| Ok(()))?;
        forget(lab, |fault| fault.ended() == Some(name))
    });
    gather("some agents did not restart; their faults are still active", answered)
}
