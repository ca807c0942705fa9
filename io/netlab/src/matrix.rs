//! The connectivity matrix of a lab: every pod probes every pod, including itself.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};

use anyhow::{Context, Result};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde::Serialize;
use tartan_model::{Family, NetworkName, PodName};

use crate::error::require_root;
use crate::names::LabName;
use crate::probe::{self, Probe, TRIES};
use crate::{state, wire};

/// Maximum number of concurrent probes. On two cores, more probes would time out because of their own load.
const MAX_CONCURRENT_PROBES: usize = 2048;
/// Number of file descriptors reserved for uses other than probes.
const RESERVED_DESCRIPTORS: u64 = 64;

/// The protocol used to probe pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// A TCP connection to the pod's test server.
    Tcp,
    /// A UDP datagram to the pod's test server.
    Udp,
    /// An ICMP echo request. The kernel replies, so the reply does not contain the pod's name.
    Icmp,
}

/// Options for probing pods.
#[derive(Debug, Clone)]
pub struct Question {
    pub protocol: Protocol,
    /// The destination port. Ignored for ICMP.
    pub port: u16,
    /// The only address family to probe. If `None`, every family that both pods have must work.
    pub family: Option<Family>,
    /// If set, only pods in this network are probed.
    pub network: Option<NetworkName>,
}

/// A pod that sends and receives probes.
#[derive(Debug)]
pub struct Subject {
    /// The pod's name, which its test server includes in each reply.
    pub name: PodName,
    /// The pod's network namespace.
    pub netns: OwnedFd,
    pub addresses: Vec<IpAddr>,
}

/// Whether each pod can reach each pod, indexed by source and then by destination.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Matrix(BTreeMap<PodName, BTreeMap<PodName, bool>>);

impl Matrix {
    /// Returns each source pod, with whether it reaches each destination.
    pub fn rows(&self) -> impl Iterator<Item = (&PodName, &BTreeMap<PodName, bool>)> {
        self.0.iter()
    }

    /// Returns the number of source and destination pairs.
    pub fn total(&self) -> usize {
        self.0.values().map(BTreeMap::len).sum()
    }

    /// Returns the number of pairs in which the source reaches the destination.
    pub fn reached(&self) -> usize {
        self.0.values().flat_map(BTreeMap::values).filter(|reaches| **reaches).count()
    }

    /// Returns true if every source reaches every destination.
    pub fn is_full(&self) -> bool {
        self.reached() == self.total()
    }
}

/// Probes the connectivity between the pods of a lab.
///
/// # Errors
/// Fails if the lab is not up, or a pod's namespace no longer exists.
pub fn of_lab(lab: &LabName, question: &Question) -> Result<Matrix> {
    require_root()?;
    raise_descriptor_limit()?;
    let state = state::load(lab)?;
    let is_asked = |network: &NetworkName| question.network.as_ref().is_none_or(|only| only == network);
    let pods = state.pods.iter().filter(|pod| is_asked(&pod.network));
    let subject = |pod: &state::PodState| {
        let netns = wire::open(&lab.pod_netns(&pod.name)).with_context(|| format!("pod {}", pod.name))?;
        Ok(Subject { name: pod.name.clone(), netns, addresses: pod.addresses.clone() })
    };
    let subjects: Vec<Subject> = pods.map(subject).collect::<Result<_>>()?;
    ask(&subjects, question)
}

/// Probes the connectivity between these pods.
///
/// # Errors
/// Fails if a namespace cannot be entered.
pub fn ask(subjects: &[Subject], question: &Question) -> Result<Matrix> {
    let mut asked: Vec<(&PodName, &PodName, Probe<'_>)> = subjects
        .iter()
        .enumerate()
        .flat_map(|(source, from)| subjects.iter().flat_map(move |to| pair(source, from, to, question)))
        .collect();
    let max_concurrent = max_concurrent(raise_descriptor_limit()?, subjects.len());
    let (names, mut probes): (Vec<_>, Vec<_>) =
        asked.drain(..).map(|(from, to, probe)| ((from, to), probe)).unzip();
    for some in probes.chunks_mut(max_concurrent) {
        probe::ask(some, question.protocol)?;
    }
    let mut matrix: BTreeMap<PodName, BTreeMap<PodName, bool>> = BTreeMap::new();
    for ((from, to), probe) in names.into_iter().zip(probes) {
        let reaches = matrix.entry(from.clone()).or_default().entry(to.clone()).or_insert(true);
        *reaches &= probe.answered;
    }
    fill_in(&mut matrix, subjects);
    Ok(Matrix(matrix))
}

/// Returns the probes from one pod to another, one for each selected address family that both have.
fn pair<'a>(
    source: usize,
    from: &'a Subject,
    to: &'a Subject,
    question: &Question,
) -> Vec<(&'a PodName, &'a PodName, Probe<'a>)> {
    let port = if question.protocol == Protocol::Icmp { 0 } else { question.port };
    let has =
        |subject: &Subject, family| subject.addresses.iter().any(|address| Family::of(*address) == family);
    let families =
        Family::ALL.into_iter().filter(|family| question.family.is_none_or(|only| only == *family));
    families
        .filter(|family| has(from, *family))
        .filter_map(|family| to.addresses.iter().find(|address| Family::of(**address) == family))
        .map(|address| {
            let address = SocketAddr::new(*address, port);
            (&from.name, &to.name, Probe::new(source, from.netns.as_fd(), address, to.name.to_string()))
        })
        .collect()
}

/// Marks pairs without a result as unreachable. Such pairs have no address family in common.
fn fill_in(matrix: &mut BTreeMap<PodName, BTreeMap<PodName, bool>>, subjects: &[Subject]) {
    for from in subjects {
        let row = matrix.entry(from.name.clone()).or_default();
        for to in subjects {
            row.entry(to.name.clone()).or_insert(false);
        }
    }
}

/// Raises the limit on open files to the hard limit, and returns it.
fn raise_descriptor_limit() -> Result<u64> {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most, most).context("cannot raise the limit of open files")?;
    Ok(most)
}

/// Returns how many probes can run concurrently. Each attempt of a probe needs a socket, and each pod's namespace needs a file
/// descriptor too.
fn max_concurrent(descriptors: u64, subjects: usize) -> usize {
    let questions = descriptors.saturating_sub(RESERVED_DESCRIPTORS + subjects as u64) / TRIES as u64;
    usize::try_from(questions).unwrap_or(usize::MAX).clamp(1, MAX_CONCURRENT_PROBES)
}
