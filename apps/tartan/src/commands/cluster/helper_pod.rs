//! A pod that runs one `tartan` command on a node, so that users need no login there.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tartan_api::rpc::{Failure, FailureCode};

use crate::client::kubectl::{Kubectl, NAMESPACE, items, text};
use crate::commands::previous_network::HOST;

/// The value of the label `app.kubernetes.io/name` on these pods.
pub(super) const NAME_LABEL: &str = "tartan-helper";
/// How long a node may take for a step, including the pull of an image.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The pod's level of access to its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// The node's network, with the agent's privileges and directories.
    Agent,
    /// The access of [`Access::Agent`], plus the node's `/run` and `/var/lib`.
    Host,
    /// Only the pod network, with raw sockets.
    PodNetwork,
}

/// The settings of a temporary pod that runs one `tartan` command on a node.
pub(super) struct HelperPod<'a> {
    /// The agents' DaemonSet, which provides the image and the volumes.
    pub(super) agents: &'a Value,
    pub(super) node: &'a str,
    /// The prefix of the pod's name, such as `migrate`.
    pub(super) purpose: &'static str,
    pub(super) access: Access,
}

impl HelperPod<'_> {
    /// Runs `tartan` with these arguments, and returns the JSON that it prints. If it prints no valid JSON, the pod is kept for
    /// inspection.
    pub(super) fn run<T: DeserializeOwned>(&self, cluster: &Kubectl, arguments: &[&str]) -> Result<T> {
        let name = format!("{}-{}", self.purpose, self.node);
        let delete = ["delete", "pod", name.as_str(), "--namespace", NAMESPACE, "--ignore-not-found"];
        cluster.run(&delete, &[])?;
        cluster.run(&["create", "--filename=-"], self.object(&name, arguments).to_string().as_bytes())?;
        let late =
            format!("pod {name} has not finished; see `kubectl --namespace {NAMESPACE} describe pod {name}`");
        wait(&late, || {
            let pod = cluster.get(&["pod", name.as_str(), "--namespace", NAMESPACE])?;
            Ok(matches!(text(&pod, "/status/phase"), Some("Succeeded" | "Failed")))
        })?;
        let log = cluster.run(&["logs", name.as_str(), "--namespace", NAMESPACE], &[])?;
        let log = String::from_utf8_lossy(&log);
        let outcome = answer(&log).with_context(|| format!("pod {name} reported: {}", log.trim()))?;
        cluster.run(&delete, &[])?;
        Ok(outcome)
    }

    fn object(&self, name: &str, arguments: &[&str]) -> Value {
        let pod = self.agents.pointer("/spec/template/spec").unwrap_or(&Value::Null);
        let agent =
            items(pod, "/containers").find(|it| text(it, "/name") == Some("tartand")).unwrap_or(&Value::Null);
        // Merge the mounts of the agent and the init containers, preferring writable ones: only the installer can write to the
        // plugin's directory, and only the agent to its state directory.
        let mut mounts: Vec<Value> = items(agent, "/volumeMounts").cloned().collect();
        for mount in items(pod, "/initContainers").flat_map(|container| items(container, "/volumeMounts")) {
            match mounts.iter_mut().find(|known| text(known, "/mountPath") == text(mount, "/mountPath")) {
                Some(known) if mount.get("readOnly").is_none() => *known = mount.clone(),
                Some(_) => {}
                None => mounts.push(mount.clone()),
            }
        }
        let mut volumes: Vec<Value> = items(pod, "/volumes").cloned().collect();
        let mut security = agent.get("securityContext").cloned();
        match self.access {
            Access::Agent => {}
            Access::Host => {
                for (name, path) in [("host-run", "/run"), ("host-lib", "/var/lib")] {
                    volumes.push(json!({"name": name, "hostPath": {"path": path}}));
                    // Without propagation, the pod would keep the mounts of other pods alive.
                    mounts.push(json!({"name": name, "mountPath": format!("{HOST}{path}"), "mountPropagation": "HostToContainer"}));
                }
            }
            Access::PodNetwork => {
                (mounts, volumes) = (Vec::new(), Vec::new());
                security = Some(
                    json!({"capabilities": {"drop": ["ALL"], "add": ["NET_RAW"]}, "allowPrivilegeEscalation": false}),
                );
            }
        }
        json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": name, "namespace": NAMESPACE, "labels": {"app.kubernetes.io/name": NAME_LABEL}},
            "spec": {
                "nodeName": self.node,
                "restartPolicy": "Never",
                "hostNetwork": self.access != Access::PodNetwork,
                "automountServiceAccountToken": false,
                "tolerations": [{"operator": "Exists"}],
                "imagePullSecrets": pod.get("imagePullSecrets"),
                "volumes": volumes,
                "containers": [{
                    "name": self.purpose,
                    "image": agent.get("image"),
                    "imagePullPolicy": agent.get("imagePullPolicy"),
                    "command": ([&["tartan"], arguments].concat()),
                    "env": agent.get("env"),
                    "securityContext": security,
                    "volumeMounts": mounts,
                }],
            },
        })
    }
}

/// Polls until a condition holds. `late` is the error message after [`STEP_TIMEOUT`].
pub(super) fn wait(late: &str, mut holds: impl FnMut() -> Result<bool, Failure>) -> Result<(), Failure> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    while !holds()? {
        if Instant::now() >= deadline {
            return Err(Failure { code: FailureCode::TryAgain, message: late.into() });
        }
        sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Finds the JSON in a log that also has messages. The runtime copies standard output and standard error independently, so their
/// lines come in any order. Messages begin with a word or a number.
fn answer<T: DeserializeOwned>(log: &str) -> Result<T> {
    let is_json = |line: &&str| line.trim_start().starts_with(['{', '}', ']', '"']);
    Ok(serde_json::from_str(&log.lines().filter(is_json).collect::<String>())?)
}

#[cfg(test)]
mod tests {
    use tartan_api::verb::{Setting, Uninstalled};

    use super::*;

    #[test]
    fn the_answer_is_found_wherever_messages_are() {
        let setting = Setting { key: "k".into(), now: "1".into(), then: "0".into() };
        let outcome =
            Uninstalled { removed: vec!["x".into()], restored: vec![setting], ..Uninstalled::default() };
        let json = crate::output::json(&outcome).unwrap();
        for place in 0..=json.lines().count() {
            let mut log: Vec<&str> = json.lines().collect();
            log.insert(place, "This is what will be done:\n  1 {}");
            assert_eq!(answer::<Uninstalled>(&log.join("\n")).unwrap(), outcome);
        }
        assert!(answer::<Uninstalled>("error: no\n").is_err());
    }

    #[test]
    fn the_pod_has_the_agents_privileges_and_the_plugins_directory() {
        let objects: Vec<Value> =
            serde_saphyr::from_multiple(include_str!("../../../../../deploy/tartan.yaml")).unwrap();
        let agents = objects.iter().find(|object| object["kind"] == "DaemonSet").unwrap();
        let spec = &HelperPod { agents, node: "n1", purpose: "test", access: Access::Agent }.object("x", &[])
            ["spec"];
        let (container, agent) =
            (&spec["containers"][0], &agents["spec"]["template"]["spec"]["containers"][0]);
        assert_eq!(
            (&container["image"], &container["securityContext"]),
            (&agent["image"], &agent["securityContext"])
        );
        assert!(
            container["securityContext"]["capabilities"]["add"]
                .as_array()
                .unwrap()
                .contains(&json!("NET_ADMIN"))
        );
        let mounts = container["volumeMounts"].as_array().unwrap();
        for path in ["/opt/cni/bin", "/etc/cni/net.d", "/var/lib/tartan", "/etc/tartan/tartand.toml"] {
            assert_eq!(mounts.iter().filter(|mount| mount["mountPath"] == path).count(), 1, "{path}");
        }
        assert!(!spec["volumes"].as_array().unwrap().is_empty());
    }
}
