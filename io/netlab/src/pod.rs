//! Manages the pods of a lab. Each pod has a network namespace, an interface created by the real CNI plugin, and a test server.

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

use crate::cni::CniOptions;
use crate::down::end_processes;
use crate::error::{Unreachable, Usage, gather};
use crate::names::{LabName, LabNode};
use crate::programs::{Programs, spawn_in};
use crate::state::{self, MAX_PODS, PodState};
use crate::{agent, cni, label, process, random, wire};

/// Maximum length in bytes of the status line that a test server prints at startup.
const MAX_STATUS_LINE: u64 = 4096;
/// Timeouts for moving a pod: for its old interface to disappear, and for the new node to obtain the pod's addresses.
const DELETE_TIMEOUT: Duration = Duration::from_secs(10);
const MOVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before retrying a CNI ADD that failed with "try again later".
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The parameters of a pod to create.
#[derive(Debug, Clone)]
pub struct NewPod {
    pub name: PodName,
    /// The node to create the pod on.
    pub node: LabNode,
    /// The network to attach the pod to.
    pub network: NetworkName,
    pub labels: BTreeMap<String, String>,
}

/// Creates a pod. If that fails, removes everything that was created for it.
///
/// # Errors
/// Fails if the pod already exists, the node does not exist, or the CNI plugin fails.
pub fn add(lab: &LabName, new: &NewPod, programs: &Programs) -> Result<PodState> {
    let pod = claim(lab, new)?;
    match make(lab, &pod, programs) {
        Ok(pod) => Ok(pod),
        Err(error) => {
            // Report the original error. `down` removes anything that this cleanup misses.
            cni::del(lab, &pod).ok();
            clear(lab, &pod.name).ok();
            forget(lab, &pod.name).ok();
            Err(error)
        }
    }
}

/// Removes a pod through the CNI plugin, and deletes the labels that `lab pod label` stored for it.
///
/// # Errors
/// Fails if the pod does not exist or the CNI plugin fails, and the pod is then unchanged. Also fails if no agent can delete
/// the stored labels.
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

/// Moves a pod to another node and keeps its addresses. The pod's processes keep running, as in a live migration.
///
/// # Errors
/// Fails if the pod or node does not exist, or a CNI plugin fails. If the new node's plugin fails, the pod is left without an
/// interface.
pub fn move_to(lab: &LabName, name: &PodName, node: &LabNode) -> Result<PodState> {
    let state = state::load(lab)?;
    let (pod, node) = (state.pod(name)?, state.node(node)?);
    if pod.node == node.name {
        bail!(Usage(format!("pod {name} is on node {} already", pod.node)));
    }
    let netns = wire::open(&lab.pod_netns(name))?;
    let mac = mac_of(&netns)?.with_context(|| format!("pod {name} has no {}", cni::INTERFACE))?;
    cni::del(lab, pod)?;
    // The agent deletes interfaces in batches, shortly after the DEL returns.
    if !process::wait_until(DELETE_TIMEOUT, || matches!(mac_of(&netns), Ok(None))) {
        bail!("pod {name}: its interface on node {} was not removed in time", pod.node);
    }
    let wishes = CniOptions { addresses: pod.addresses.clone(), mac: Some(mac) };
    let moved = PodState { node: node.name.clone(), ..pod.clone() };
    let addresses = add_with_retries(lab, &moved, &wishes).inspect_err(|_| {
        // Report the original error, not one from this cleanup.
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

/// Terminates a pod's processes and removes its network namespace.
///
/// # Errors
/// Fails if a process does not exit, or the namespace cannot be removed.
pub fn clear(lab: &LabName, name: &PodName) -> Result<()> {
    let netns = lab.pod_netns(name);
    let ended = end_processes(std::slice::from_ref(&netns));
    gather(&format!("pod {name}"), [ended, netns::remove(&netns).map(drop).map_err(Into::into)])
}

/// Removes a pod from the lab's state file.
///
/// # Errors
/// Fails if the state file cannot be written.
pub fn forget(lab: &LabName, name: &PodName) -> Result<()> {
    state::change(lab, |state| {
        state.pods.retain(|pod| pod.name != *name);
        Ok(())
    })
}

/// Records the pod in the lab's state before it is created, so that its name is reserved and its container ID is never lost.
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
    let addresses = cni::add(lab, pod, &CniOptions::default())?;
    start_server(netns.as_fd(), &pod.name, &["lab", "respond", "--pod", &pod.name.to_string()], programs)?;
    state::change(lab, |state| {
        if let Some(pod) = state.pods.iter_mut().find(|other| other.name == pod.name) {
            pod.addresses.clone_from(&addresses);
        }
        Ok(())
    })?;
    Ok(PodState { addresses, ..pod.clone() })
}

/// Runs CNI ADD, and retries as runtimes do while the plugin returns "try again later". Other nodes may first have to lend the
/// addresses to this node.
fn add_with_retries(lab: &LabName, pod: &PodState, wishes: &CniOptions) -> Result<Vec<IpAddr>> {
    let deadline = Instant::now() + MOVE_TIMEOUT;
    loop {
        match cni::add(lab, pod, wishes) {
            Err(error) if error.is::<Unreachable>() && Instant::now() < deadline => sleep(RETRY_INTERVAL),
            result => return result,
        }
    }
}

/// Returns the MAC address of a pod's interface, or `None` if the pod has no interface.
fn mac_of(netns: &OwnedFd) -> Result<Option<Mac>> {
    let find = || -> nix::Result<Option<Mac>> {
        let mut own = getifaddrs()?.filter(|link| link.interface_name == cni::INTERFACE);
        Ok(own.find_map(|link| link.address?.as_link_addr()?.addr()).map(Mac::from_bytes))
    };
    Ok(netns::run_in(netns.as_fd(), find)??)
}

/// Runs `tartan` with these arguments as a server in a pod, and waits until it is listening.
pub(crate) fn start_server(
    netns: BorrowedFd<'_>,
    name: &PodName,
    arguments: &[&str],
    programs: &Programs,
) -> Result<()> {
    let mut command = Command::new(programs.tartan());
    agent::remove_tartan_env(&mut command);
    command.args(arguments).current_dir("/");
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = spawn_in(netns, &mut command)?;
    let stdout = child.stdout.take().context("cannot read the test server's output")?;
    let mut word = String::new();
    BufReader::new(stdout.take(MAX_STATUS_LINE)).read_line(&mut word)?;
    match word.trim() {
        "ready" => Ok(()),
        "" => bail!("pod {name}: the test server exited before it started listening"),
        word => bail!("pod {name}: the test server reported: {word}"),
    }
}
