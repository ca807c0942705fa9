//! Lists the agent pods of a Kubernetes cluster, and sends requests to them.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use serde_json::Value;
use tartan_api::rpc::{Answer, Failure, FailureCode, Request};

use super::absent::{NO_POD, absent};
use super::{Kubectl, NAMESPACE, items, text};
use crate::output::say;

/// The label selector that matches the agents' pods.
const LABEL: &str = "app.kubernetes.io/name=tartan";

/// The pod of a node's agent.
#[derive(Debug, Clone)]
pub(crate) struct AgentPod {
    kubectl: Kubectl,
    /// The pod's name.
    pod: String,
    /// The node that the pod runs on.
    pub(crate) node: String,
}

impl Kubectl {
    /// Returns the running agents, sorted by node name.
    pub(crate) fn agents(&self) -> Result<Vec<AgentPod>, Failure> {
        Ok(self.running(&self.agent_pods()?))
    }

    /// Returns the running agents, and the reason for each node that should have a running agent but has none.
    pub(crate) fn agents_and_absent(&self) -> Result<(Vec<AgentPod>, BTreeMap<String, String>), Failure> {
        let pods = self.agent_pods()?;
        let list = |words: &[&str]| {
            let warn = |failure: &Failure| {
                say(format_args!(
                    "warning: nodes without an agent pod may be missing from the output: {failure}"
                ))
            };
            self.list(words).inspect_err(warn).unwrap_or_default()
        };
        let sets = list(&["daemonsets", "--namespace", NAMESPACE, "--selector", LABEL]);
        let template = sets.first().and_then(|set| set.pointer("/spec/template"));
        let mut absent = absent(&pods, &list(&["nodes"]), template);
        let mut unexplained = absent.values_mut().filter(|reason| *reason == NO_POD).peekable();
        if let Some(refusal) = unexplained.peek().and_then(|_| self.last_refusal()) {
            unexplained.for_each(|reason| *reason += &format!(": {refusal}"));
        }
        Ok((self.running(&pods), absent))
    }

    /// Returns why the API server last refused a pod of the DaemonSet, for example because of Pod Security.
    fn last_refusal(&self) -> Option<String> {
        let selector =
            "--field-selector=reason=FailedCreate,involvedObject.kind=DaemonSet,involvedObject.name=tartan";
        let events = self.list(&["events", "--namespace", NAMESPACE, selector]).ok()?;
        text(events.iter().max_by_key(|event| text(event, "/lastTimestamp"))?, "/message").map(Into::into)
    }

    fn agent_pods(&self) -> Result<Vec<Value>, Failure> {
        self.list(&["pods", "--namespace", NAMESPACE, "--selector", LABEL])
    }

    fn running(&self, pods: &[Value]) -> Vec<AgentPod> {
        let agent = |pod: &Value| {
            let (name, node) =
                text(pod, "/metadata/name").zip(text(pod, "/spec/nodeName")).filter(|_| is_running(pod))?;
            Some(AgentPod { kubectl: self.clone(), pod: name.into(), node: node.into() })
        };
        let mut agents: Vec<AgentPod> = pods.iter().filter_map(agent).collect();
        agents.sort_by(|a, b| a.node.cmp(&b.node));
        agents
    }

    /// Returns the pod of the agent on `node`, or of any agent if `node` is `None`.
    ///
    /// # Errors
    /// Fails if no such agent is running.
    pub(crate) fn agent_pod(&self, node: Option<&str>) -> Result<AgentPod, Failure> {
        let mut agents = self.agents()?.into_iter();
        let found = agents.find(|agent| node.is_none_or(|node| agent.node == node));
        let missing = || {
            let place = node.map_or_else(|| "in this cluster".into(), |node| format!("on node {node}"));
            let message = format!(
                "no agent is running {place}: kubectl --namespace {NAMESPACE} get pods --output=wide"
            );
            Failure { code: FailureCode::TryAgain, message }
        };
        found.ok_or_else(missing)
    }
}

/// Returns true if the agent's container is running. The pod's phase is not enough: it stays `Running` while the container
/// crashes, and while the pod is being deleted.
pub(super) fn is_running(pod: &Value) -> bool {
    let agent = items(pod, "/status/containerStatuses").find(|it| text(it, "/name") == Some("tartand"));
    text(pod, "/status/phase") == Some("Running")
        && agent.is_none_or(|agent| agent.pointer("/state/running").is_some())
}

impl AgentPod {
    /// Sends a request to the agent.
    ///
    /// # Errors
    /// Fails if kubectl or the agent does not answer.
    pub(crate) fn call(&self, request: &Request) -> Result<Answer> {
        let line = serde_json::to_vec(request).context("cannot write the request as JSON")?;
        let answer = self.exec(&["relay"], &[line, b"\n".to_vec()].concat())?;
        serde_json::from_slice(&answer).with_context(|| {
            format!(
                "the agent of node {} gave an unexpected answer; check that it runs the same release",
                self.node
            )
        })
    }

    /// Runs `tartan` in the pod, and returns its standard output.
    ///
    /// # Errors
    /// Fails if kubectl or the command in the pod fails.
    pub(crate) fn exec(&self, words: &[&str], input: &[u8]) -> Result<Vec<u8>, Failure> {
        let place =
            ["exec", "--stdin", "--namespace", NAMESPACE, self.pod.as_str(), "--container", "tartand"];
        let ran = self.kubectl.run(&[place.as_slice(), &["--", "tartan"], words].concat(), input);
        ran.map_err(|error| Failure { message: format!("node {}: {}", self.node, error.message), ..error })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_agent_runs_only_while_its_own_container_does() {
        let runs = |phase: &str, agent: &str, metrics: &str| {
            let container = |name: &str, state: &str| json!({"name": name, "state": {state: {}}});
            let containers = [container("metrics", metrics), container("tartand", agent)];
            is_running(&json!({"status": {"phase": phase, "containerStatuses": containers}}))
        };
        assert!(runs("Running", "running", "waiting"));
        assert!(!runs("Running", "terminated", "running") && !runs("Running", "waiting", "running"));
        assert!(!runs("Pending", "waiting", "waiting"));
    }
}
