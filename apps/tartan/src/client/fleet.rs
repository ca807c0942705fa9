//! Queries all agents of a cluster: those of a lab, of Kubernetes, or of hosts reached through `ssh`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;
use tartan_api::rpc::{Failure, FailureCode, Request};
use tartan_api::verb::Status;
use tartan_model::NodeName;

use crate::client::agent::Agent;
use crate::client::kubectl::Kubectl;
use crate::client::target::{Shared, nodes_of_lab, socket_in_lab};
use crate::input::usage::Usage;
use crate::output::say;

/// How long an agent may take to answer a command that runs once.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);
pub(crate) const NO_AGENT: &str = "no agent is running";
/// Maximum number of agents that are queried in parallel. Each request may start a process.
const MAX_PARALLEL_REQUESTS: usize = 32;
/// How long the search for one agent waits for an answer before it also asks the next agent.
const NEXT_AGENT_DELAY: Duration = Duration::from_secs(2);
/// How long the list of agents is cached. In Kubernetes, building the list takes three kubectl calls.
const LIST_LIFETIME: Duration = Duration::from_secs(10);

enum Members {
    Fixed(Vec<(String, Arc<Agent>)>),
    Lab(String),
    Kubernetes(Kubectl),
}

/// Each node with its agent, or with the reason why it has none.
type AgentList = Vec<(String, Result<Arc<Agent>, String>)>;

/// A set of agents.
pub(crate) struct Fleet {
    members: Members,
    timeout: Duration,
    list: Mutex<Option<(Instant, AgentList)>>,
    /// Requests that have timed out and are still waiting. Their nodes are not asked again meanwhile.
    overdue: Mutex<BTreeMap<String, Weak<()>>>,
}

/// The answers and errors of the agents in a [`Fleet`].
pub(crate) struct Replies<T> {
    /// The answers, each with the name of its node or host.
    pub(crate) by_node: Vec<(String, T)>,
    /// The first agent that has answered.
    pub(crate) first: Option<Arc<Agent>>,
    /// The errors of the agents that gave no answer, by node or host name.
    pub(crate) errors: BTreeMap<String, anyhow::Error>,
}

/// Returns the agent that the flags select. If they select many, returns one that answers.
pub(crate) fn agent(shared: &Shared) -> Result<Agent> {
    match &shared.cluster {
        Some(cluster) => Ok(Agent::Pod(cluster.agent_pod(shared.node.as_deref())?)),
        None if shared.selects_many() => {
            let (name, agent) = Fleet::new(shared, TIMEOUT)?.first()?;
            // The nodes of a lab share one store. Hosts may belong to different clusters.
            if shared.ssh.len() > 1 {
                say(format_args!(
                    "note: this command uses only one of the {} hosts: {name}",
                    shared.ssh.len()
                ));
            }
            Ok(agent)
        }
        None => Ok(Agent::Socket(shared.socket()?)),
    }
}

/// Returns the agent of a node, or `None` if the command-line flags give no way to reach it.
pub(crate) fn agent_of_node(shared: &Shared, node: &NodeName) -> Result<Option<Agent>> {
    Ok(match (&shared.cluster, &shared.lab) {
        (Some(cluster), _) => Some(Agent::Pod(cluster.agent_pod(Some(node.as_str()))?)),
        (None, Some(lab)) => Some(Agent::Socket(socket_in_lab(lab, node.as_str())?)),
        (None, None) if shared.selects_many() => {
            Fleet::new(shared, TIMEOUT)?.find(Some(node))?.map(|(_, agent)| agent)
        }
        (None, None) => None,
    })
}

impl Fleet {
    /// Selects the agents that the flags name. Each may take `timeout` for an answer.
    pub(crate) fn new(shared: &Shared, timeout: Duration) -> Result<Fleet> {
        let members = match (&shared.lab, &shared.cluster) {
            _ if !shared.selects_many() => Members::Fixed(vec![(
                shared.node.clone().unwrap_or_else(|| "localhost".into()),
                Arc::new(agent(shared)?),
            )]),
            (Some(lab), _) if shared.ssh.is_empty() => Members::Lab(lab.clone()),
            (_, Some(cluster)) => Members::Kubernetes(cluster.clone()),
            (None, None) if shared.socket.is_none() && shared.node.is_none() => {
                let mut seen = BTreeSet::new();
                let hosts = shared.ssh.iter().filter(|host| seen.insert(host.to_string()));
                Members::Fixed(
                    hosts.map(|host| (host.to_string(), Arc::new(Agent::Ssh(host.clone())))).collect(),
                )
            }
            _ => return Err(Usage("--ssh selects the agents: omit --socket, --lab and --node".into()).into()),
        };
        Ok(Fleet::of(members, timeout))
    }

    /// Selects all agents of a Kubernetes cluster.
    pub(crate) fn of_cluster(cluster: &Kubectl) -> Fleet {
        Fleet::of(Members::Kubernetes(cluster.clone()), TIMEOUT)
    }

    fn of(members: Members, timeout: Duration) -> Fleet {
        Fleet { members, timeout, list: Mutex::new(None), overdue: Mutex::default() }
    }

    /// Returns the first agent that answers, with the name of its node or host.
    pub(crate) fn first(&self) -> Result<(String, Agent)> {
        self.find(None)?.ok_or_else(|| unavailable("there are no nodes".into()))
    }

    /// Returns the first agent that answers. If `node` is given, only that node's agent counts. If no agent matches, returns
    /// `None`, or an error if some agent did not answer.
    pub(crate) fn find(&self, node: Option<&NodeName>) -> Result<Option<(String, Agent)>> {
        let mut agents = Vec::from_iter(self.agents()?);
        // An agent is usually listed under its node's name.
        agents.sort_by_key(|(name, _)| node.is_none_or(|node| node.as_str() != name));
        let mut unasked = agents.into_iter().filter_map(|(name, agent)| Some((name, agent.ok()?)));
        let ((sender, answers), mut pending, mut first_error) = (mpsc::channel(), BTreeSet::new(), None);
        loop {
            let next = unasked.next();
            let is_last_wait = next.is_none();
            let patience = match next {
                Some((name, agent)) => {
                    let sender = sender.clone();
                    pending.insert(name.clone());
                    thread::Builder::new().spawn(move || {
                        sender.send((agent.ask::<Status>(&Request::Status), name, agent)).is_ok()
                    })?;
                    NEXT_AGENT_DELAY
                }
                None if pending.is_empty() => return first_error.map_or(Ok(None), Err),
                None => self.timeout,
            };
            let Ok((status, name, agent)) = answers.recv_timeout(patience) else {
                if is_last_wait {
                    let name = pending.pop_first().unwrap_or_default();
                    return Err(self.timed_out().context(format!("node {name}")));
                }
                continue;
            };
            pending.remove(&name);
            match status {
                Ok(status) if node.is_none_or(|node| *node == status.node) => {
                    return Ok(Some((name, Agent::clone(&agent))));
                }
                Ok(_) => {}
                Err(error) => drop(first_error.get_or_insert(error.context(format!("node {name}")))),
            }
        }
    }

    /// Fails if the agents cannot be listed.
    pub(crate) fn check(&self) -> Result<()> {
        self.agents().map(drop)
    }

    /// Calls `ask` for all agents in parallel, and collects the answers and errors.
    ///
    /// # Errors
    /// Fails if the agents cannot be listed.
    pub(crate) fn ask<T: Send + 'static>(
        &self,
        ask: impl Fn(&Agent) -> Result<T> + Clone + Send + 'static,
    ) -> Result<Replies<T>> {
        let mut replies = Replies { by_node: Vec::new(), first: None, errors: BTreeMap::new() };
        for batch in self.agents()?.chunks(MAX_PARALLEL_REQUESTS) {
            let deadline = Instant::now() + self.timeout;
            let start = |(name, agent): &(String, Result<Arc<Agent>, String>)| {
                let agent = agent.clone().map_err(|reason| unavailable(format!("{NO_AGENT}: {reason}")))?;
                if self.overdue.lock().get(name).is_some_and(|request| request.strong_count() > 0) {
                    return Err(self.timed_out());
                }
                let ((sender, receiver), running, ask) = (mpsc::channel(), Arc::new(()), ask.clone());
                let request = Arc::downgrade(&running);
                thread::Builder::new().spawn(move || {
                    let _running = running;
                    sender.send(ask(&agent).map(|answer| (agent, answer))).is_ok()
                })?;
                Ok((receiver, request))
            };
            let started: Vec<_> = batch.iter().map(start).collect();
            for ((name, _), started) in batch.iter().zip(started) {
                let answer = started.and_then(|(receiver, request)| {
                    receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())).unwrap_or_else(
                        |_| {
                            self.overdue.lock().insert(name.clone(), request);
                            Err(self.timed_out())
                        },
                    )
                });
                match answer {
                    Ok((agent, answer)) => {
                        replies.first.get_or_insert(agent);
                        replies.by_node.push((name.clone(), answer));
                    }
                    Err(error) => drop(replies.errors.insert(name.clone(), error)),
                }
            }
        }
        Ok(replies)
    }

    fn timed_out(&self) -> anyhow::Error {
        unavailable(format!("the agent did not answer within {} s", self.timeout.as_secs()))
    }

    fn agents(&self) -> Result<AgentList> {
        match &self.members {
            Members::Fixed(agents) => {
                Ok(agents.iter().map(|(name, agent)| (name.clone(), Ok(agent.clone()))).collect())
            }
            Members::Lab(lab) => {
                let agent = |node: String| {
                    Ok((node.clone(), Ok(Arc::new(Agent::Socket(socket_in_lab(lab, &node)?)))))
                };
                let nodes = nodes_of_lab(lab)?;
                if nodes.is_empty() {
                    return Err(unavailable(format!("lab {lab} has no nodes")));
                }
                nodes.into_iter().map(agent).collect()
            }
            Members::Kubernetes(kubectl) => {
                let mut list = self.list.lock();
                if let Some((_, agents)) = list.as_ref().filter(|(made, _)| made.elapsed() < LIST_LIFETIME) {
                    return Ok(agents.clone());
                }
                let (running, absent) = kubectl.agents_and_absent()?;
                if running.is_empty() && absent.is_empty() {
                    // There are no agents, so this call fails with an error that tells the user what to do.
                    kubectl.agent_pod(None)?;
                }
                let running =
                    running.into_iter().map(|pod| (pod.node.clone(), Ok(Arc::new(Agent::Pod(pod)))));
                let agents: AgentList =
                    running.chain(absent.into_iter().map(|(node, reason)| (node, Err(reason)))).collect();
                *list = Some((Instant::now(), agents.clone()));
                Ok(agents)
            }
        }
    }
}

impl<T> Replies<T> {
    /// Returns the reason for each node that did not answer.
    pub(crate) fn missing(&self) -> BTreeMap<String, String> {
        let reason = |(node, error): (&String, &anyhow::Error)| {
            let text = format!("{error:#}");
            (node.clone(), text.strip_prefix(&format!("node {node}: ")).unwrap_or(&text).to_owned())
        };
        self.errors.iter().map(reason).collect()
    }

    /// Prints why nodes did not answer, and fails if there are any.
    pub(crate) fn check(&self) -> Result<()> {
        self.missing().iter().for_each(|(node, reason)| say(format_args!("error: node {node}: {reason}")));
        self.require_all()
    }

    /// Fails with the names of the nodes that did not answer.
    pub(crate) fn require_all(&self) -> Result<()> {
        let nodes: Vec<&str> = self.errors.keys().map(String::as_str).collect();
        match nodes.as_slice() {
            [] => Ok(()),
            [node] => Err(unavailable(format!("no answer from node {node}"))),
            _ => Err(unavailable(format!("no answer from {} nodes: {}", nodes.len(), nodes.join(", ")))),
        }
    }
}

fn unavailable(message: String) -> anyhow::Error {
    Failure { code: FailureCode::TryAgain, message }.into()
}
