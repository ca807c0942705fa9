//! `kubectl tartan migrate --finish`: what remains of the previous network in the Kubernetes API after the last move.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use tartan_model::{Family, Names};
use tartan_objects::apiserver::migration::{CALICO_SPEAKS_BGP, CalicoAnnotations, FLANNEL_PREFIX, Phase};

use super::calico::{OPERATOR, stored};
use super::installation::Installation;
use super::node::{MARKER, Node};
use super::objects::{annotation, full_name, is_linux, label, name, namespace, phase};
use super::previous::Previous;
use crate::client::kubectl::{Kubectl, items, ready_condition, text};
use crate::commands::cluster::uninstall::MIGRATION_ROLE;

const COMPONENT_KINDS: &str = "deployments,daemonsets,poddisruptionbudgets,services,rolebindings,roles,clusterrolebindings,clusterroles,csidrivers,serviceaccounts,configmaps";
/// The operator's objects. They own policies and tiers, which must outlive them.
const OPERATOR_KINDS: [&str; 5] = ["whiskers", "goldmanes", "apiservers", "installations", "tigerastatuses"];
const CALICO_RECORDS: [&str; 5] =
    ["blockaffinities", "ipamblocks", "ipamhandles", "caliconodestatuses", "clusterinformations"];
/// Further annotations that Calico writes. Those that users write, such as the AS number, stay in force.
const CALICO_ANNOTATIONS: [&str; 4] = [
    "projectcalico.org/Interfaces",
    "projectcalico.org/IPv4IPIPTunnelAddr",
    "projectcalico.org/kube-labels",
    CALICO_SPEAKS_BGP,
];

/// The objects and Node annotations to remove.
pub(super) struct Leftovers {
    /// The objects, in the order of their removal.
    objects: Vec<Value>,
    annotations: BTreeSet<String>,
}

impl Leftovers {
    /// Finds the leftovers. `previous` is `None` if its DaemonSet is gone already.
    ///
    /// # Errors
    /// Fails if a node still needs the previous network.
    pub(super) fn find(cluster: &Kubectl, previous: Option<&dyn Previous>) -> Result<Leftovers> {
        let nodes = cluster.list(&["nodes"])?;
        let states = cluster.list_all("nodestates")?;
        check_moved(&nodes, &states)?;
        check_healthy(cluster, &states)?;
        if let Some(problem) = previous.and_then(|previous| previous.daemon_set().runs_beside_agents(&nodes))
        {
            bail!("nothing was changed, because {problem}");
        }
        let components = cluster.list(&[COMPONENT_KINDS, "--all-namespaces"])?;
        let is_operator =
            |object: &Value| name(object) == OPERATOR || name(object) == "tigera-operator-secrets";
        let is_leftover = |object: &Value| {
            is_operator(object)
                || name(object) == MIGRATION_ROLE && namespace(object).is_empty()
                || previous.is_some_and(|it| is_component(it, object))
        };
        let mut objects: Vec<Value> = components.into_iter().filter(is_leftover).collect();
        // The operator would restore the components. A second run finds them only through the DaemonSet and its ConfigMap, so
        // those go last, and together.
        objects.sort_by_key(|object| (!is_operator(object), batch(object) == "DaemonSet"));
        for plural in OPERATOR_KINDS {
            objects.extend(cluster.list_all(&format!("{plural}.operator.tigera.io"))?);
        }
        for plural in CALICO_RECORDS {
            objects.extend(stored(cluster, plural)?);
        }
        // Agents derive these host endpoints from the Nodes, unless a stored one of the same name hides them.
        let is_automatic = |host: &Value| {
            label(host, "projectcalico.org/created-by").is_some()
                && Some(name(host))
                    == text(host, "/spec/node").map(|node| format!("{node}-auto-hep")).as_deref()
        };
        let auto_creates =
            |it: &Value| text(it, "/spec/controllers/node/hostEndpoint/autoCreate") == Some("Enabled");
        if stored(cluster, "kubecontrollersconfigurations")?.iter().any(auto_creates) {
            objects.extend(stored(cluster, "hostendpoints")?.into_iter().filter(is_automatic));
        }
        Ok(Leftovers { objects, annotations: nodes.iter().flat_map(leftover_annotations).cloned().collect() })
    }

    /// Returns the names of the leftovers by their kind.
    pub(super) fn by_kind(&self) -> BTreeMap<&str, Vec<String>> {
        let mut names: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for object in &self.objects {
            names.entry(kind(object)).or_default().push(full_name(object));
        }
        for key in &self.annotations {
            names.entry("Node annotation").or_default().push(key.clone());
        }
        names
    }

    pub(super) fn remove(&self, cluster: &Kubectl) -> Result<()> {
        for objects in self.objects.chunk_by(|one, other| batch(one) == batch(other)) {
            for object in objects {
                remove_finalizers(cluster, object)?;
            }
            // Wait for a workload's pods, because Calico's controllers would write their records again.
            let cascade = match objects.first().map(batch) {
                Some("Deployment" | "DaemonSet") => "--cascade=foreground",
                Some("Installation" | "APIServer" | "Goldmane" | "Whisker") => "--cascade=orphan",
                _ => "--cascade=background",
            };
            let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
            cluster.run(
                &["delete", "--filename=-", "--ignore-not-found", "--timeout=5m", cascade],
                list.to_string().as_bytes(),
            )?;
        }
        let removals: Vec<String> = self.annotations.iter().map(|key| format!("{key}-")).collect();
        if !removals.is_empty() {
            let words: Vec<&str> = ["annotate", "nodes", "--all"]
                .into_iter()
                .chain(removals.iter().map(String::as_str))
                .collect();
            cluster.run(&words, &[])?;
        }
        Ok(())
    }
}

fn kind(object: &Value) -> &str {
    text(object, "/kind").unwrap_or_default()
}

/// Returns a name that is the same for objects that one command deletes.
fn batch(object: &Value) -> &str {
    if kind(object) == "ConfigMap" { "DaemonSet" } else { kind(object) }
}

fn check_moved(nodes: &[Value], states: &[Value]) -> Result<()> {
    let registered: BTreeSet<&str> = states.iter().map(name).collect();
    let has_moved = |node: &Value| {
        phase(node) == Phase::Done && annotation(node, MARKER).is_none() && registered.contains(name(node))
    };
    let left = nodes
        .iter()
        .filter(|node| !has_moved(node) && (is_linux(node) || leftover_annotations(node).next().is_some()));
    let left = Names::of(left.map(name));
    ensure!(left.count() == 0, "nothing was changed, because these nodes have not moved to Tartan: {left}");
    Ok(())
}

/// Fails if an agent reports a problem, such as pods that still use the previous plugin.
fn check_healthy(cluster: &Kubectl, states: &[Value]) -> Result<()> {
    let tartan = Installation::find(cluster)?.context("Tartan is not installed")?;
    for state in states {
        // The condition also covers problems that the previous network had, so only the agent has the answer.
        if ready_condition(state).and_then(|condition| text(condition, "/status")) != Some("True") {
            let node = Node { cluster, name: name(state) };
            node.check_health(&tartan.agents)
                .with_context(|| format!("nothing was changed, because node {} is not healthy", node.name))?;
        }
    }
    Ok(())
}

fn is_component(previous: &dyn Previous, object: &Value) -> bool {
    let daemon_set = &previous.daemon_set().object;
    object.pointer("/metadata/uid") == daemon_set.pointer("/metadata/uid")
        || ["", namespace(daemon_set)].contains(&namespace(object))
            && previous.component_names().contains(&name(object))
}

fn leftover_annotations(node: &Value) -> impl Iterator<Item = &String> {
    let of_families =
        Family::ALL.map(CalicoAnnotations::of).map(|names| [names.address, names.tunnel, names.mac]);
    let keys = node
        .pointer("/metadata/annotations")
        .and_then(Value::as_object)
        .into_iter()
        .flat_map(|all| all.keys());
    keys.filter(move |key| {
        key.starts_with(FLANNEL_PREFIX)
            || of_families.iter().flatten().chain(&CALICO_ANNOTATIONS).any(|known| known == key)
    })
}

/// Removes the finalizers that only Calico's operator would remove.
fn remove_finalizers(cluster: &Kubectl, object: &Value) -> Result<()> {
    let finalizers = items(object, "/metadata/finalizers").filter_map(Value::as_str);
    let (of_operator, others): (Vec<&str>, Vec<&str>) =
        finalizers.partition(|finalizer| finalizer.contains("tigera.io/"));
    if !of_operator.is_empty() {
        let patch = json!({"metadata": {"finalizers": others}}).to_string();
        cluster.run(
            &["patch", "--filename=-", "--type=merge", "--patch", &patch],
            object.to_string().as_bytes(),
        )?;
    }
    Ok(())
}
