//! The agents of a cluster: which there are, and asking them.

use anyhow::{Context, Result};
use serde_json::Value;
use tartan_api::rpc::{Answer, Failure, FailureCode, Request};

use super::{Kubectl, NAMESPACE, text};

/// The label of the agents' pods.
const LABEL: &str = "app.kubernetes.io/name=tartan";

/// The pod of a node's agent.
#[derive(Debug)]
pub(crate) struct AgentPod {
    kubectl: Kubectl,
    /// The pod's name.
    pod: String,
    /// The node that it is on.
    pub(crate) node: String,
}

impl Kubectl {
    /// Returns the agents that run, in the order of their nodes.
    pub(crate) fn agents(&self) -> Result<Vec<AgentPod>, Failure> {
        let pods = self.list(&["pods", "--namespace", NAMESPACE, "--selector", LABEL])?;
        let agent = |pod: &Value| {
            let runs = text(pod, "/status/phase") == Some("Running") && !has_ended(pod);
            let (name, node) =
                text(pod, "/metadata/name").zip(text(pod, "/spec/nodeName")).filter(|_| runs)?;
            Some(AgentPod { kubectl: self.clone(), pod: name.into(), node: node.into() })
        };
        let mut agents: Vec<AgentPod> = pods.iter().filter_map(agent).collect();
        agents.sort_by(|a, b| a.node.cmp(&b.node));
        Ok(agents)
    }

    /// Returns the pod of a node's agent, or of any.
    ///
    /// # Errors
    /// When there is none.
    pub(crate) fn agent_pod(&self, node: Option<&str>) -> Result<AgentPod, Failure> {
        let mut agents = self.agents()?.into_iter();
        let found = agents.find(|agent| node.is_none_or(|node| agent.node == node));
        let missing = || {
            let place = node.map_or_else(|| "in this cluster".into(), |node| format!("on node {node}"));
            let message =
                format!("no agent runs {place}: kubectl --namespace {NAMESPACE} get pods --output=wide");
            Failure { code: FailureCode::TryAgain, message }
        };
        found.ok_or_else(missing)
    }
}

/// Whether all containers of a deleted pod have ended. Its phase does not say so, and the kubelet may take minutes to remove
/// it. A container that the kubelet has removed before it reported its end is `waiting`, not `terminated`.
fn has_ended(pod: &Value) -> bool {
    let containers = pod.pointer("/status/containerStatuses").and_then(Value::as_array);
    let is_over = |container: &Value| container.pointer("/state/running").is_none();
    let is_deleted = text(pod, "/metadata/deletionTimestamp").is_some();
    is_deleted && containers.is_some_and(|containers| containers.iter().all(is_over))
}

impl AgentPod {
    /// Sends a request to the agent.
    ///
    /// # Errors
    /// When kubectl or the agent does not answer.
    pub(crate) fn call(&self, request: &Request) -> Result<Answer> {
        let line = serde_json::to_vec(request).context("cannot write the request as JSON")?;
        let answer = self.exec(&["relay"], &[line, b"\n".to_vec()].concat())?;
        serde_json::from_slice(&answer).with_context(|| {
            format!("the agent of node {} gave an unexpected answer; is it of the same release?", self.node)
        })
    }

    /// Runs `tartan` in the pod, and returns what it prints.
    ///
    /// # Errors
    /// When it fails.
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
    fn an_agent_has_ended_with_the_containers_of_its_deleted_pod() {
        let pod = |deleted: Option<&str>, states: &[&str]| {
            let states: Vec<Value> = states.iter().map(|state| json!({"state": {*state: {}}})).collect();
            let status = json!({"containerStatuses": states});
            has_ended(&json!({"metadata": {"deletionTimestamp": deleted}, "status": status}))
        };
        let deleted = Some("2026-01-01T00:00:00Z");
        assert!(pod(deleted, &["terminated", "terminated"]));
        assert!(pod(deleted, &["terminated", "waiting"]));
        assert!(!pod(deleted, &["terminated", "running"]));
        assert!(!pod(None, &["terminated"]), "it is about to start again");
        assert!(!has_ended(&json!({"metadata": {"deletionTimestamp": deleted}})));
    }
}
