//! Asks the agents of a cluster: that of one node, or those of all at once.

use std::collections::{BTreeMap, BTreeSet};
use std::thread;

use anyhow::{Result, anyhow};
use serde::Serialize;
use serde_json::{Value, json};
use tartan_api::explain::Party;
use tartan_api::rpc::{Failure, FailureCode};
use tartan_api::verb::{ConditionRow, NodeRow, Status};
use tartan_model::{Code, HealthState};

use crate::ask::Agent;
use crate::kubectl::{Kubectl, ready_condition, text};
use crate::output::{Output, json, print, print_text, say};

/// Agents that are asked at once. Each question is a process of kubectl.
const AT_ONCE: usize = 16;
const NO_AGENT: &str = "no agent is running";

/// The answers of all nodes.
pub(crate) struct Answers<T> {
    /// By node, in the order of their names.
    pub(crate) by_node: Vec<(String, T)>,
    /// Why the other nodes that should have an agent did not answer.
    pub(crate) missing: BTreeMap<String, String>,
}

impl Kubectl {
    /// Returns the agent of a node, or of any.
    ///
    /// # Errors
    /// When there is none.
    pub(crate) fn agent(&self, node: Option<&str>) -> Result<Agent> {
        Ok(Agent::Pod(self.agent_pod(node)?))
    }

    /// Returns the agent that knows most of what a client sends: that of its node, if it has one.
    ///
    /// # Errors
    /// When there is none.
    pub(crate) fn agent_of(&self, client: &Party) -> Result<Agent> {
        let node = match client {
            Party::Node(node) => Some(node.to_string()),
            Party::Pod(pod) => {
                let words = ["pod", "--namespace", pod.namespace.as_str(), pod.name.as_str()];
                // An agent says better that there is no such pod.
                let pod = self.get(&words).unwrap_or_default();
                text(&pod, "/spec/nodeName").map(str::to_owned)
            }
            Party::Address(_) => None,
        };
        self.agent(node.as_deref())
    }

    /// Marks the health of nodes whose agents do not run as unknown. Agents cannot tell: they go by the kubelets' leases.
    ///
    /// # Errors
    /// Fails if kubectl does not answer.
    pub(crate) fn mark_stopped_agents(&self, nodes: &mut [NodeRow]) -> Result<()> {
        let (agents, absent) = self.agents_and_absent()?;
        let running: BTreeSet<&str> = agents.iter().map(|agent| agent.node.as_str()).collect();
        for node in nodes.iter_mut().filter(|node| !running.contains(node.name.as_str())) {
            let condition = |reason| ConditionRow {
                code: Code::AgentNotRunning.to_string(),
                message: format!("{NO_AGENT}: {reason}"),
                count: 1,
            };
            node.state = HealthState::Unknown;
            node.conditions.retain(|condition| condition.code == "RunsFlannel");
            node.conditions.extend(absent.get(node.name.as_str()).map(condition));
        }
        Ok(())
    }

    /// Asks the agents of all nodes that should have one.
    ///
    /// # Errors
    /// When there is no agent, or kubectl does not answer.
    pub(crate) fn ask_all<T: Send>(&self, ask: impl Fn(&Agent) -> Result<T> + Sync) -> Result<Answers<T>> {
        let (agents, absent) = self.agents_and_absent()?;
        if agents.is_empty() && absent.is_empty() {
            // Says what to do.
            self.agent_pod(None)?;
        }
        let agents: Vec<(String, Agent)> =
            agents.into_iter().map(|agent| (agent.node.clone(), Agent::Pod(agent))).collect();
        let ask = &ask;
        let missing = absent.into_iter().map(|(node, reason)| (node, format!("{NO_AGENT}: {reason}")));
        let mut answers = Answers { by_node: Vec::new(), missing: missing.collect() };
        for some in agents.chunks(AT_ONCE) {
            let asked: Vec<Result<T>> = thread::scope(|scope| {
                let threads = some.iter().map(|(_, agent)| scope.spawn(move || ask(agent)));
                let threads: Vec<_> = threads.collect();
                let answers = threads.into_iter().map(|thread| thread.join());
                answers
                    .map(|joined| {
                        joined.unwrap_or_else(|_| Err(anyhow!("internal error while querying the agent")))
                    })
                    .collect()
            });
            for ((node, _), answer) in some.iter().zip(asked) {
                match answer {
                    Ok(answer) => answers.by_node.push((node.clone(), answer)),
                    Err(error) => {
                        let error = format!("{error:#}");
                        let reason = error.strip_prefix(&format!("node {node}: ")).unwrap_or(&error);
                        answers.missing.insert(node.clone(), reason.into());
                    }
                }
            }
        }
        Ok(answers)
    }
}

impl<T: Serialize> Answers<T> {
    /// Shows the answers: as JSON an object with the nodes' names as keys, else by `text`.
    ///
    /// # Errors
    /// When some nodes did not answer, after the others were shown.
    pub(crate) fn show(&self, output: Output, text: impl FnOnce(&[(String, T)]) -> String) -> Result<()> {
        match output {
            Output::Json => {
                let by_node: BTreeMap<&String, &T> =
                    self.by_node.iter().map(|(node, answer)| (node, answer)).collect();
                print(&json(&by_node)?)?;
            }
            Output::Table | Output::Wide | Output::Yaml => print_text(&text(&self.by_node))?,
        }
        self.check()
    }
}

impl<T> Answers<T> {
    /// Prints why nodes did not answer.
    ///
    /// # Errors
    /// Fails if there are such nodes.
    pub(crate) fn check(&self) -> Result<()> {
        self.missing.iter().for_each(|(node, reason)| say(format_args!("error: node {node}: {reason}")));
        self.require_all()
    }

    /// Checks that all nodes have answered.
    ///
    /// # Errors
    /// Fails with the names of the others.
    pub(crate) fn require_all(&self) -> Result<()> {
        if self.missing.is_empty() {
            return Ok(());
        }
        let nodes: Vec<&str> = self.missing.keys().map(String::as_str).collect();
        let message = format!("no answer from {} nodes: {}", nodes.len(), nodes.join(", "));
        Err(Failure { code: FailureCode::TryAgain, message }.into())
    }
}

impl Answers<Status> {
    /// Adds the health in their NodeStates for agents that run but did not answer. Where `kubectl exec` goes through pods, as
    /// with konnectivity, it fails together with the pod network.
    pub(crate) fn add_published_health(&mut self, cluster: &Kubectl) {
        let mut silent =
            self.missing.iter_mut().filter(|(_, reason)| !reason.starts_with(NO_AGENT)).peekable();
        let states = silent.peek().and_then(|_| cluster.list(&["nodestates"]).ok()).unwrap_or_default();
        for (node, reason) in silent {
            let state = states.iter().find(|state| text(state, "/metadata/name") == Some(node));
            if let Some(ready) = state.and_then(ready_condition) {
                let [status, code, message] =
                    ["/status", "/reason", "/message"].map(|key| text(ready, key).unwrap_or_default());
                *reason += &format!("; its NodeState last reported Ready={status} ({code}): {message}");
            }
        }
    }

    /// Returns the status of every node as JSON. A node that did not answer has only the fields about its health.
    pub(crate) fn with_missing(&self) -> BTreeMap<&String, Value> {
        let missing = self.missing.iter().map(|(node, reason)| {
            let condition = json!({"code": Code::AgentNotRunning.as_str(), "message": reason, "count": 1});
            let status =
                json!({"node": node, "healthy": false, "state": "unknown", "reasons": [reason], "warnings": [], "conditions": [condition]});
            (node, status)
        });
        self.by_node.iter().map(|(node, status)| (node, json!(status))).chain(missing).collect()
    }
}
