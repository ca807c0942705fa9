//! `kubectl tartan`: runs the commands of `tartan` against the nodes of a Kubernetes cluster, from a workstation.
//!
//! Each request goes through `kubectl exec` to the `tartan` program in the agent's pod, so it uses the user's own permissions
//! and needs no open port.

mod absent;
mod agents;

use std::process::Command;

use clap::{Arg, ArgMatches};
use serde_json::Value;
use tartan_api::rpc::{Failure, FailureCode};

pub(crate) use agents::AgentPod;

/// The namespace of the agents in the manifest.
pub(crate) const NAMESPACE: &str = "tartan-system";
/// The flags that are passed on to kubectl, each as name, value placeholder and help text.
const FLAGS: [(&str, &str, &str); 2] =
    [("context", "NAME", "The kubeconfig context to use"), ("kubeconfig", "FILE", "The kubeconfig file")];

/// Runs kubectl with the flags that select the cluster.
#[derive(Debug, Clone)]
pub(crate) struct Kubectl {
    flags: Vec<String>,
}

impl Kubectl {
    /// Adds `--context` and `--kubeconfig` to the command line.
    pub(crate) fn add_flags(command: clap::Command) -> clap::Command {
        let flag = |(name, value, help): (&'static str, &'static str, &'static str)| {
            Arg::new(name).long(name).value_name(value).help(help).global(true)
        };
        let command = command.args(FLAGS.map(flag));
        command.mut_arg("node", |node| node.help("Query only this node's agent [default: all nodes]"))
    }

    /// Takes `--context` and `--kubeconfig` from the parsed command line.
    pub(crate) fn from_matches(matches: &mut ArgMatches) -> Kubectl {
        let flag = |(name, ..): (&str, &str, &str)| {
            matches.remove_one::<String>(name).map(|value| format!("--{name}={value}"))
        };
        Kubectl { flags: FLAGS.into_iter().filter_map(flag).collect() }
    }

    /// Returns true if a cluster is selected by a flag, by kubectl's current context, or by running inside a pod. Does not
    /// contact the cluster.
    pub(crate) fn is_known(&self) -> bool {
        let is_in_pod = std::env::var_os("KUBERNETES_SERVICE_HOST").is_some();
        is_in_pod || !self.flags.is_empty() || self.run(&["config", "current-context"], &[]).is_ok()
    }

    /// Runs kubectl and returns its standard output.
    pub(crate) fn run(&self, words: &[&str], input: &[u8]) -> Result<Vec<u8>, Failure> {
        let name = format!("kubectl {}", words.first().copied().unwrap_or_default());
        crate::client::subprocess::output(Command::new("kubectl").args(&self.flags).args(words), input, &name)
    }

    /// Runs `kubectl get` and returns the output as JSON.
    pub(crate) fn get(&self, words: &[&str]) -> Result<Value, Failure> {
        let text = self.run(&[["get", "--output=json"].as_slice(), words].concat(), &[])?;
        serde_json::from_slice(&text).map_err(|error| Failure {
            code: FailureCode::TryAgain,
            message: format!("kubectl get returned invalid JSON: {error}"),
        })
    }

    /// Runs `kubectl get` and returns the items of the resulting list.
    pub(crate) fn list(&self, words: &[&str]) -> Result<Vec<Value>, Failure> {
        let mut list = self.get(words)?;
        Ok(list.get_mut("items").and_then(Value::as_array_mut).map(std::mem::take).unwrap_or_default())
    }

    /// Lists the objects of a kind in all namespaces. There are none if the cluster lacks the kind.
    pub(crate) fn list_all(&self, kind: &str) -> Result<Vec<Value>, Failure> {
        match self.list(&[kind, "--all-namespaces"]) {
            Err(failure) if failure.message.contains("doesn't have a resource type") => Ok(Vec::new()),
            listed => listed,
        }
    }
}

/// Returns the text at a JSON pointer.
pub(crate) fn text<'a>(object: &'a Value, pointer: &str) -> Option<&'a str> {
    object.pointer(pointer).and_then(Value::as_str)
}

/// Returns the items of the list at a JSON pointer. There are none if it is missing.
pub(crate) fn items<'a>(object: &'a Value, pointer: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    object.pointer(pointer).and_then(Value::as_array).into_iter().flatten()
}

/// Returns an object's status condition `Ready`.
pub(crate) fn ready_condition(object: &Value) -> Option<&Value> {
    items(object, "/status/conditions").find(|condition| text(condition, "/type") == Some("Ready"))
}
