//! A pod that runs one `tartan` command on a node, so that users need no login there.

use anyhow::{Context, Result, bail, ensure};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tartan_api::rpc::Failure;

use super::wait::wait_for;
use crate::client::kubectl::{Kubectl, NAMESPACE, items, text};
use crate::commands::previous_network::HOST;

/// The value of the label `app.kubernetes.io/name` on these pods.
pub(super) const NAME_LABEL: &str = "tartan-helper";

/// The pod's level of access to its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// The node's network, with the agent's privileges and directories.
    Agent,
    /// The access of [`Access::Agent`], plus the node's `/run`, `/var/lib` and `/var/log`.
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
        self.create(cluster, arguments)?;
        self.finish(cluster)
    }

    /// Runs `tartan` for its effect. Unless that fails, the log is not read, because a host policy may block the kubelet's port.
    pub(super) fn run_without_output(&self, cluster: &Kubectl, arguments: &[&str]) -> Result<()> {
        self.create(cluster, arguments)?;
        wait_for(self.node, "a helper pod to finish", || {
            self.expect_phase(cluster, &["Succeeded", "Failed"])
        })?;
        if self.expect_phase(cluster, &["Succeeded"]).is_err() {
            bail!("pod {} reported: {}", self.name(), self.read_log(cluster)?.trim());
        }
        Ok(self.delete(cluster)?)
    }

    /// Creates the pod, in place of an earlier one.
    pub(super) fn create(&self, cluster: &Kubectl, arguments: &[&str]) -> Result<()> {
        let object = self.object(&self.name(), arguments).to_string();
        let create = || {
            self.delete(cluster).and_then(|()| cluster.run(&["create", "--filename=-"], object.as_bytes()))
        };
        // A drain may have evicted the pods of a webhook. Other refusals are final.
        wait_for(self.node, "the admission webhooks", || match create() {
            Err(failure) if failure.message.contains("failed calling webhook") => Err(failure.into()),
            outcome => Ok(outcome),
        }).with_context(|| format!("if the webhook stays unreachable, exempt {NAMESPACE} and the namespace of the pod network from it"))??;
        Ok(())
    }

    /// Asks the API server whether it would admit the pod.
    pub(super) fn check_admission(&self, cluster: &Kubectl) -> Result<(), Failure> {
        let object = self.object(&self.name(), &["version"]).to_string();
        cluster.run(&["create", "--dry-run=server", "--filename=-"], object.as_bytes()).map(drop)
    }

    /// Returns true if the pod is running, or has succeeded.
    pub(super) fn has_started(&self, cluster: &Kubectl) -> bool {
        self.expect_phase(cluster, &["Running", "Succeeded"]).is_ok()
    }

    pub(super) fn wait_until_started(&self, cluster: &Kubectl) -> Result<()> {
        wait_for(self.node, "a helper pod to start", || self.expect_phase(cluster, &["Running", "Succeeded"]))
    }

    /// Waits until the command has ended, and returns the JSON that it has printed.
    pub(super) fn finish<T: DeserializeOwned>(&self, cluster: &Kubectl) -> Result<T> {
        let log = self.read_log(cluster)?;
        let outcome =
            answer(&log).with_context(|| format!("pod {} reported: {}", self.name(), log.trim()))?;
        self.delete(cluster)?;
        Ok(outcome)
    }

    fn read_log(&self, cluster: &Kubectl) -> Result<String> {
        let log = wait_for(self.node, "a helper pod to finish", || {
            self.expect_phase(cluster, &["Succeeded", "Failed"])?;
            Ok(cluster.run(&["logs", &self.name(), "--namespace", NAMESPACE], &[])?)
        })?;
        Ok(String::from_utf8_lossy(&log).into())
    }

    pub(super) fn delete(&self, cluster: &Kubectl) -> Result<(), Failure> {
        let words =
            ["delete", "pod", &self.name(), "--namespace", NAMESPACE, "--ignore-not-found", "--timeout=5m"];
        cluster.run(&words, &[]).map(drop)
    }

    fn expect_phase(&self, cluster: &Kubectl, phases: &[&str]) -> Result<()> {
        let pod = cluster.get(&["pod", &self.name(), "--namespace", NAMESPACE])?;
        ensure!(text(&pod, "/status/phase").is_some_and(|phase| phases.contains(&phase)), describe(&pod));
        Ok(())
    }

    fn name(&self) -> String {
        format!("{}-{}", self.purpose, self.node)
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
                for (name, path) in [("host-run", "/run"), ("host-lib", "/var/lib"), ("host-log", "/var/log")]
                {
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
                "terminationGracePeriodSeconds": 2,
                // The kubelet would reject an ordinary pod on a full node.
                "priorityClassName": pod.get("priorityClassName"),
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

/// Describes the state of a pod that the command waits for.
pub(super) fn describe(pod: &Value) -> String {
    let mut containers =
        items(pod, "/status/initContainerStatuses").chain(items(pod, "/status/containerStatuses"));
    let waiting = containers.find_map(|container| text(container, "/state/waiting/reason"));
    let state = waiting.or(text(pod, "/status/phase")).unwrap_or("unknown");
    let name = text(pod, "/metadata/name").unwrap_or_default();
    let namespace = text(pod, "/metadata/namespace").unwrap_or_default();
    format!("its state is {state}; see `kubectl --namespace {namespace} describe pod {name}`")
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
