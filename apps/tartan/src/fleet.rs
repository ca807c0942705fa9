//! The agents that a command about the whole cluster asks: those of a lab, of Kubernetes, or of hosts that `ssh` reaches.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use tartan_api::rpc::{Failure, FailureCode};

use crate::args::{Shared, nodes_of_lab, socket_in_lab};
use crate::ask::Agent;
use crate::kubectl::Kubectl;
use crate::ssh::SshHost;
use crate::usage::Usage;

/// The number of agents that are asked at once. Each request may run a process.
const AT_ONCE: usize = 32;
/// How long a list of agents is used. In Kubernetes, making it takes three calls of kubectl.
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

/// What the agents of a [`Fleet`] have answered.
pub(crate) struct Replies<T> {
    pub(crate) answers: Vec<(Arc<Agent>, T)>,
    /// The errors of the others, by the name of the node or host.
    pub(crate) errors: BTreeMap<String, anyhow::Error>,
}

impl Fleet {
    /// Selects the agents that the flags name. Each may take `timeout` for an answer.
    pub(crate) fn new(shared: &Shared, hosts: &[SshHost], timeout: Duration) -> Result<Fleet> {
        let members = match (&shared.lab, shared.all_nodes()) {
            _ if !hosts.is_empty() => {
                if shared.socket.is_some() || shared.lab.is_some() || shared.node.is_some() {
                    return Err(
                        Usage("--ssh selects the agents: omit --socket, --lab and --node".into()).into()
                    );
                }
                Members::Fixed(
                    hosts.iter().map(|host| (host.to_string(), Arc::new(Agent::Ssh(host.clone())))).collect(),
                )
            }
            (Some(lab), _) if shared.node.is_none() && shared.socket.is_none() => Members::Lab(lab.clone()),
            (_, Some(cluster)) => Members::Kubernetes(cluster.clone()),
            _ => {
                let name = shared.node.clone().unwrap_or_else(|| "localhost".into());
                Members::Fixed(vec![(name, Arc::new(crate::verbs::agent(shared)?))])
            }
        };
        Ok(Fleet { members, timeout, list: Mutex::new(None), overdue: Mutex::default() })
    }

    /// Fails if the agents cannot be listed.
    pub(crate) fn check(&self) -> Result<()> {
        self.agents().map(drop)
    }

    /// Asks all agents.
    ///
    /// # Errors
    /// Fails if the agents cannot be listed.
    pub(crate) fn ask<T: Send + 'static>(
        &self,
        ask: impl Fn(&Agent) -> Result<T> + Clone + Send + 'static,
    ) -> Result<Replies<T>> {
        let mut replies = Replies { answers: Vec::new(), errors: BTreeMap::new() };
        for batch in self.agents()?.chunks(AT_ONCE) {
            let deadline = Instant::now() + self.timeout;
            let start = |(name, agent): &(String, Result<Arc<Agent>, String>)| {
                let agent =
                    agent.clone().map_err(|reason| unavailable(format!("no agent is running: {reason}")))?;
                if self.overdue().get(name).is_some_and(|request| request.strong_count() > 0) {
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
                            self.overdue().insert(name.clone(), request);
                            Err(self.timed_out())
                        },
                    )
                });
                match answer {
                    Ok(answer) => replies.answers.push(answer),
                    Err(error) => drop(replies.errors.insert(name.clone(), error)),
                }
            }
        }
        Ok(replies)
    }

    fn overdue(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, Weak<()>>> {
        self.overdue.lock().unwrap_or_else(PoisonError::into_inner)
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
                nodes_of_lab(lab)?.into_iter().map(agent).collect()
            }
            Members::Kubernetes(kubectl) => {
                let mut list = self.list.lock().unwrap_or_else(PoisonError::into_inner);
                if let Some((_, agents)) = list.as_ref().filter(|(made, _)| made.elapsed() < LIST_LIFETIME) {
                    return Ok(agents.clone());
                }
                let (running, absent) = kubectl.agents_and_absent()?;
                if running.is_empty() && absent.is_empty() {
                    // Fails with advice.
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
    /// Returns why each of the other nodes did not answer.
    pub(crate) fn missing(&self) -> BTreeMap<String, String> {
        let reason = |(node, error): (&String, &anyhow::Error)| {
            let text = format!("{error:#}");
            (node.clone(), text.strip_prefix(&format!("node {node}: ")).unwrap_or(&text).to_owned())
        };
        self.errors.iter().map(reason).collect()
    }
}

fn unavailable(message: String) -> anyhow::Error {
    Failure { code: FailureCode::TryAgain, message }.into()
}
