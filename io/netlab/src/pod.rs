//! Pods of a lab: a namespace, an interface made by the real plugin, and a responder.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read};
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::ifaddrs::getifaddrs;
use tartan_kernel::netns;
use tartan_model::{Mac, NetworkName, PodName};

use crate::cni::Wishes;
use crate::down::end_processes;
use crate::error::{Unreachable, Usage, gather};
use crate::names::{LabName, LabNode};
use crate::programs::{Programs, spawn_in};
use crate::state::{self, MAX_PODS, PodState};
use crate::{agent, cni, label, process, random, wire};

/// The longest word of a responder about itself.
const MAX_WORD: u64 = 4096;
/// How long a pod's interface may take to go, and another node to have the pod's addresses.
const GONE: Duration = Duration::from_secs(10);
const MOVED: Duration = Duration::from_secs(30);
/// How long until an interface that a node could not make yet is tried again.
const AGAIN: Duration = Duration::from_millis(200);

/// A pod to be made.
#[derive(Debug, Clone)]
pub struct NewPod {
    /// Its name.
    pub name: PodName,
    /// The node that it is to be on.
    pub node: LabNode,
    /// The network that it is to be in.
    pub network: NetworkName,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
}

/// Makes a pod; one that fails leaves nothing behind.
///
/// # Errors
/// When there is such a pod or no such node, or the plugin refuses.
pub fn add(lab: &LabName, new: &NewPod, programs: &Programs) -> Result<PodState> {
    let pod = claim(lab, new)?;
    match make(lab, &pod, programs) {
        Ok(pod) => Ok(pod),
        Err(error) => {
            // The first error is the one to tell; `down` finds what these may leave.
            cni::del(lab, &pod).ok();
            clear(lab, &pod.name).ok();
            forget(lab, &pod.name).ok();
            Err(error)
        }
    }
}

/// Takes a pod away, through the plugin, and what `lab pod label` wrote about it.
///
/// # Errors
/// When there is none, or the plugin refuses; the pod is as it was then. When no agent takes back what was written.
pub fn remove(lab: &LabName, name: &PodName) -> Result<()> {
    let state = state::load(lab)?;
    let pod = state.pod(name)?;
    cni::del(lab, pod)?;
    clear(lab, name)?;
    if pod.declared {
        label::forget(&state, name)
            .with_context(|| format!("pod {name} was removed, but its saved state was not"))?;
    }
    forget(lab, name)
}

/// Moves a pod to another node, where it has the same addresses. What runs in it goes on, as if its machine had moved.
///
/// # Errors
/// When there is no such pod or node, or a plugin refuses. If it is that of the new node, the pod has no interface then.
pub fn move_to(lab: &LabName, name: &PodName, node: &LabNode) -> Result<PodState> {
    let state = state::load(lab)?;
    let (pod, node) = (state.pod(name)?, state.node(node)?);
    if pod.node == node.name {
        bail!(Usage(format!("pod {name} is on node {} already", pod.node)));
    }
    let netns = wire::open(&lab.pod_netns(name))?;
    let mac = mac_of(&netns)?.with_context(|| format!("pod {name} has no {}", cni::INTERFACE))?;
    cni::del(lab, pod)?;
    // The agent removes it a moment later, together with others.
    if !process::wait_until(GONE, || matches!(mac_of(&netns), Ok(None))) {
        bail!("pod {name}: its interface on node {} was not removed in time", pod.node);
    }
    let wishes = Wishes { addresses: pod.addresses.clone(), mac: Some(mac) };
    let moved = PodState { node: node.name.clone(), ..pod.clone() };
    let addresses = add_in_time(lab, &moved, &wishes).inspect_err(|_| {
        // The first error is the one to tell.
        cni::del(lab, &moved).ok();
    })?;
    let moved = PodState { addresses, ..moved };
    state::change(lab, |state| {
        if let Some(pod) = state.pods.iter_mut().find(|other| other.name == moved.name) {
            pod.clone_from(&moved);
        }
        Ok(())
    })?;
    Ok(moved)
}

/// Ends what runs in a pod and takes its namespace away.
///
/// # Errors
/// When something does not end.
pub fn clear(lab: &LabName, name: &PodName) -> Result<()> {
    let netns = lab.pod_netns(name);
    let ended = end_processes(std::slice::from_ref(&netns));
    gather(&format!("pod {name}"), [ended, netns::remove(&netns).map(drop).map_err(Into::into)])
}

/// Takes a pod out of the lab's file.
///
/// # Errors
/// When the file cannot be written.
pub fn forget(lab: &LabName, name: &PodName) -> Result<()> {
    state::change(lab, |state| {
        state.pods.retain(|pod| pod.name != *name);
        Ok(())
    })
}

/// Writes the pod down before it is made, so that the name is taken and its container id is never lost.
fn claim(lab: &LabName, new: &NewPod) -> Result<PodState> {
    let pod = PodState {
        name: new.name.clone(),
        node: new.node.clone(),
        container: random::hex_digits()?.parse()?,
        network: new.network.clone(),
        addresses: Vec::new(),
        labels: new.labels.clone(),
        declared: false,
    };
    state::change(lab, |state| {
        state.node(&pod.node)?;
        if state.pods.iter().any(|other| other.name == pod.name) {
            bail!(Usage(format!("lab {lab}: pod {} already exists; choose another name", pod.name)));
        }
        if state.pods.len() >= MAX_PODS as usize {
            bail!(Usage(format!("lab {lab}: it has {MAX_PODS} pods, the maximum; remove one first")));
        }
        state.pods.push(pod.clone());
        Ok(())
    })?;
    Ok(pod)
}

fn make(lab: &LabName, pod: &PodState, programs: &Programs) -> Result<PodState> {
    let netns = wire::namespace(&lab.pod_netns(&pod.name))?;
    let addresses = cni::add(lab, pod, &Wishes::default())?;
    start_server(netns.as_fd(), &pod.name, &["lab", "respond", "--pod", &pod.name.to_string()], programs)?;
    state::change(lab, |state| {
        if let Some(pod) = state.pods.iter_mut().find(|other| other.name == pod.name) {
            pod.addresses.clone_from(&addresses);
        }
        Ok(())
    })?;
    Ok(PodState { addresses, ..pod.clone() })
}

/// Tries again as runtimes do while the plugin asks for that: other nodes may have to lend the addresses first.
fn add_in_time(lab: &LabName, pod: &PodState, wishes: &Wishes) -> Result<Vec<IpAddr>> {
    let deadline = Instant::now() + MOVED;
    loop {
        match cni::add(lab, pod, wishes) {
            Err(error) if error.is::<Unreachable>() && Instant::now() < deadline => sleep(AGAIN),
            result => return result,
        }
    }
}

/// The MAC address of a pod's interface; None if it has none.
fn mac_of(netns: &OwnedFd) -> Result<Option<Mac>> {
    let find = || -> nix::Result<Option<Mac>> {
        let mut own = getifaddrs()?.filter(|link| link.interface_name == cni::INTERFACE);
        Ok(own.find_map(|link| link.address?.as_link_addr()?.addr()).map(Mac::from_bytes))
    };
    Ok(netns::run_in(netns.as_fd(), find)??)
}

/// Starts a server in a pod, as `tartan` with these arguments, and waits until it listens.
pub(crate) fn start_server(
    netns: BorrowedFd<'_>,
    name: &PodName,
    arguments: &[&str],
    programs: &Programs,
) -> Result<()> {
    let mut command = Command::new(programs.tartan());
    agent::without_our_settings(&mut command);
    command.args(arguments).current_dir("/");
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = spawn_in(netns, &mut command)?;
    let stdout = child.stdout.take().context("cannot read the test server's output")?;
    let mut word = String::new();
    BufReader::new(stdout.take(MAX_WORD)).read_line(&mut word)?;
    match word.trim() {
        "ready" => Ok(()),
        "" => bail!("pod {name}: the test server exited before it started listening"),
        word => bail!("pod {name}: the test server reported: {word}"),
    }
}
