//! `tartan policy promote`: replaces the staged policies by enforced ones.

use std::process::ExitCode;
use std::time::SystemTime;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use tartan_api::rpc::Request;
use tartan_api::verb::Applied;
use tartan_flows::rows::EdgeRow;
use tartan_flows::suggest::{self, CALICO_SUFFIX};
use tartan_objects::change::{CHANGE_ANNOTATION, ChangeMark};
use tartan_objects::object::{self, Object, ObjectKind, PolicyObjectKind};

use crate::args::PromoteArgs;
use crate::client::agent::Agent;
use crate::client::fleet::agent;
use crate::client::kubectl::{Kubectl, text};
use crate::client::target::Shared;
use crate::commands::flows::{Breakage, cut_host_connections};
use crate::output::{say, table};

const CALICO_POLICY: ObjectKind = ObjectKind::Policy(PolicyObjectKind::CalicoNetworkPolicy);
/// Each staged kind, with the kind that enforces it.
const KINDS: [(PolicyObjectKind, ObjectKind); 3] = [
    (PolicyObjectKind::StagedKubernetesNetworkPolicy, ObjectKind::NetworkPolicy),
    (PolicyObjectKind::StagedNetworkPolicy, CALICO_POLICY),
    (PolicyObjectKind::StagedGlobalNetworkPolicy, ObjectKind::Policy(PolicyObjectKind::GlobalNetworkPolicy)),
];

pub(crate) fn is_staged(kind: ObjectKind) -> bool {
    KINDS.iter().any(|(staged, _)| kind == ObjectKind::Policy(*staged))
}

/// The API versions under which a Kubernetes cluster may serve Calico's kinds, the usual one first.
const API_VERSIONS: [&str; 2] = ["projectcalico.org/v3", "crd.projectcalico.org/v1"];

/// The API version of Calico's kinds in Tartan's stores and CRDs.
pub(crate) const CALICO_VERSION: &str = API_VERSIONS[0];

/// Returns the API version in which one of Calico's kinds must be written.
pub(super) fn api_version(shared: &Shared, kind: PolicyObjectKind) -> &'static str {
    let kind = ObjectKind::Policy(kind);
    let Some(kubectl) = &shared.cluster else { return API_VERSIONS[0] };
    let served = API_VERSIONS.into_iter().find(|version| matches!(list(kubectl, kind, version), Ok(Some(_))));
    served.unwrap_or_else(|| {
        say(format_args!("warning: the cluster lacks Calico's {}, which these policies need; first run: tartan manifest --calico-crds | kubectl create -f -", kind.name()));
        API_VERSIONS[0]
    })
}

/// Lists the objects of a kind in Kubernetes. Returns `None` if the cluster does not serve it in this API version.
fn list(kubectl: &Kubectl, kind: ObjectKind, api_version: &str) -> Result<Option<Vec<Value>>> {
    let group = api_version.split('/').next().unwrap_or_default();
    match kubectl.list(&[&format!("{}.{group}", kind.name().to_lowercase()), "--all-namespaces"]) {
        Err(failure) if failure.message.contains("doesn't have a resource type") => Ok(None),
        listed => Ok(Some(listed?)),
    }
}

/// Where the policies are stored.
enum Store<'a> {
    Agent(Agent),
    Kubernetes(&'a Kubectl),
}

/// An object as JSON, with its kind.
type Document = (ObjectKind, Value);

/// The writes that promote staged policies. Their order matters in Kubernetes, where they may not arrive together.
#[derive(Default)]
struct Promotion {
    /// The Calico policies of `policy suggest`, each with all egress rules of a workload. They are written first and separately,
    /// because a later policy may isolate the workload or remove its former egress rules.
    suggested_egress: Vec<Document>,
    /// Other policies that select specific pods. They are written next, so that no pod is isolated before its traffic is allowed.
    specific: Vec<Document>,
    /// Policies that select all pods, such as a default deny.
    general: Vec<Document>,
    /// The enforced policies that are staged for deletion.
    deleted: Vec<Document>,
    staged: Vec<Document>,
    /// The staged policies that the user has not selected, marked so that the checks ignore them.
    ignored: Vec<Document>,
}

pub(crate) fn run(shared: &Shared, args: &PromoteArgs) -> Result<ExitCode> {
    let store = match &shared.cluster {
        Some(cluster) => Store::Kubernetes(cluster),
        None => Store::Agent(agent(shared)?),
    };
    let promotion = Promotion::read(&store, args)?;
    for name in &args.names {
        let exists = promotion.staged.iter().any(|(_, policy)| has_name(policy, name));
        ensure!(exists, "there is no staged policy {name:?}; nothing was changed");
    }
    if promotion.staged.is_empty() {
        bail!("there are no staged policies; `tartan policy suggest --staged` writes some");
    }
    let policies = promotion.policies();
    if !args.force {
        check(shared, args, &promotion)?;
    }
    let written = match &store {
        Store::Agent(agent) => promotion.write_to_agent(agent),
        Store::Kubernetes(kubectl) => promotion.write_to_kubernetes(kubectl),
    };
    written.context("the promotion is incomplete; run the command again")?;
    let describe = |(kind, policy): &Document| format!("{kind} {}", full_name(policy));
    let [promoted, deleted]: [Vec<String>; 2] =
        [policies.iter().map(describe).collect(), promotion.deleted.iter().map(describe).collect()];
    shared.show(&json!({"promoted": promoted, "deleted": deleted, "observed": []}), || {
        let enforced = promoted.iter().map(|name| format!("{name} enforced\n"));
        enforced.chain(deleted.iter().map(|name| format!("{name} deleted\n"))).collect()
    })?;
    if let Store::Agent(agent) = &store {
        agent.wait_for_all()?;
    }
    say(format_args!("note: `tartan flows --denied --since 5m` lists what is denied now"));
    Ok(ExitCode::SUCCESS)
}

/// Fails if the policies would deny observed traffic or cut a node's connection, or if that cannot be checked.
fn check(shared: &Shared, args: &PromoteArgs, promotion: &Promotion) -> Result<()> {
    let advice = "cannot check the staged policies; --force skips the check";
    // The agents' copies of the staged policies may be older than those that are about to be written.
    let objects = objects_of(&[promotion.policies(), promotion.ignored.clone()].concat())?;
    let mut breakage = Breakage::find(shared, &args.observed, objects, true).context(advice)?;
    for traffic in &args.deny {
        if !breakage.rows.iter().any(|row| is_traffic(row, traffic)) {
            say(format_args!(
                "warning: --deny {traffic:?} matches no observed traffic that the policies would deny"
            ));
        }
    }
    breakage.rows.retain(|row| !args.deny.iter().any(|traffic| is_traffic(row, traffic)));
    breakage.print_notes();
    if !breakage.rows.is_empty() {
        shared.show(&json!({"promoted": [], "observed": breakage.rows}), || table::breakage(&breakage))?;
        bail!(
            "nothing was changed; correct the staged policies, ignore older traffic with --since, or accept a denial with --deny SOURCE,DESTINATION"
        );
    }
    breakage.require_complete().context("nothing was changed")?;
    // Only global policies apply to nodes.
    if promotion.staged.iter().all(|(kind, _)| kind.is_namespaced()) {
        return Ok(());
    }
    ensure!(
        promotion.ignored.iter().all(|(kind, _)| kind.is_namespaced()),
        "nothing was changed, because the nodes' own connections can be checked only for all staged global policies together; \
         promote them all, or add --force"
    );
    let of_hosts = cut_host_connections(shared).context(advice)?;
    if !of_hosts.is_empty() {
        shared.show(&json!({"promoted": [], "connections": of_hosts}), || table::ending(&of_hosts))?;
        bail!(
            "nothing was changed, because these connections of nodes would be cut; correct the staged policies, or add --force"
        );
    }
    Ok(())
}

/// Returns true if a row is the traffic that the user has written as `SOURCE,DESTINATION[,PORT]`.
fn is_traffic(row: &EdgeRow, text: &str) -> bool {
    let pair = [&row.source, &row.destination].map(suggest::full_name).join(",");
    let with_port = |port: u16| [format!("{pair},{port}"), format!("{pair},{port}/{}", row.protocol)];
    text == pair || row.port.into_iter().flat_map(with_port).any(|written| written == text)
}

fn has_name(policy: &Value, name: &str) -> bool {
    text(policy, "/metadata/name") == Some(name) || full_name(policy) == name
}

fn is_selected(policy: &Value, args: &PromoteArgs) -> bool {
    let namespace = text(policy, "/metadata/namespace");
    args.namespace.as_ref().is_none_or(|wanted| namespace == Some(wanted.as_str()))
        && (args.names.is_empty() || args.names.iter().any(|name| has_name(policy, name)))
}

/// Returns a staged policy of the same name that has no effect. It lacks the rules, which may be invalid.
fn ignored(kind: ObjectKind, staged: &Value) -> Value {
    let metadata =
        json!({"name": text(staged, "/metadata/name"), "namespace": text(staged, "/metadata/namespace")});
    let mut spec = serde_json::Map::from_iter([("stagedAction".into(), "Ignore".into())]);
    spec.extend(text(staged, "/spec/tier").map(|tier| ("tier".into(), tier.into())));
    json!({"apiVersion": CALICO_VERSION, "kind": kind.name(), "metadata": metadata, "spec": spec})
}

fn objects_of(policies: &[Document]) -> Result<Vec<Object>> {
    let parse = |(_, policy): &Document| object::parse(&full_name(policy), &policy.to_string());
    Ok(policies.iter().map(parse).collect::<Result<Vec<_>, _>>()?.concat())
}

impl Promotion {
    fn read(store: &Store<'_>, args: &PromoteArgs) -> Result<Promotion> {
        let mut promotion = Promotion::default();
        for (staged_kind, kind) in KINDS.map(|(staged, kind)| (ObjectKind::Policy(staged), kind)) {
            for staged in store.list(staged_kind)? {
                if !is_selected(&staged, args) {
                    promotion.ignored.push((staged_kind, ignored(staged_kind, &staged)));
                    continue;
                }
                let enforced = enforced(kind, &staged);
                let is_general = text(&staged, "/spec/selector").is_none_or(|it| ["", "all()"].contains(&it))
                    && staged.pointer("/spec/podSelector").is_none_or(is_blank);
                let is_suggested = kind == CALICO_POLICY && full_name(&staged).ends_with(CALICO_SUFFIX);
                match text(&staged, "/spec/stagedAction").unwrap_or("Set") {
                    "Set" if is_general => promotion.general.push((kind, enforced)),
                    "Set" if is_suggested => promotion.suggested_egress.push((kind, enforced)),
                    "Set" => promotion.specific.push((kind, enforced)),
                    "Delete" => promotion.deleted.push((kind, enforced)),
                    _ => continue,
                }
                promotion.staged.push((staged_kind, staged));
            }
        }
        Ok(promotion)
    }

    fn batches(&self) -> [Vec<Document>; 2] {
        [self.suggested_egress.clone(), [&self.specific[..], &self.general].concat()]
    }

    fn policies(&self) -> Vec<Document> {
        self.batches().concat()
    }

    /// Writes everything as one change.
    fn write_to_agent(&self, agent: &Agent) -> Result<()> {
        let deleted = self.deleted.iter().chain(&self.staged);
        let deleted = Vec::from_iter(deleted.map(|(kind, policy)| (*kind, full_name(policy))));
        agent.ask::<Vec<Applied>>(&Request::Change { objects: objects_of(&self.policies())?, deleted })?;
        Ok(())
    }

    /// Writes the policies with an annotation, by which agents know when they have all of them.
    #[expect(clippy::disallowed_methods, reason = "agents ignore the annotations of old changes")]
    fn write_to_kubernetes(&self, kubectl: &Kubectl) -> Result<()> {
        let run = |words: &[&str], policies: &[Document]| -> Result<()> {
            if !policies.is_empty() {
                kubectl.run(&[words, &["--filename=-"]].concat(), &as_list(policies))?;
            }
            Ok(())
        };
        let mut existing = Vec::new();
        for policy in self.deleted.chunks(1) {
            let words = ["get", "--ignore-not-found", "--output=name", "--filename=-"];
            if !kubectl.run(&words, &as_list(policy))?.is_empty() {
                existing.extend_from_slice(policy);
            }
        }
        let started_ms = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_millis().try_into()?;
        let mark =
            ChangeMark { started_ms, size: self.policies().len() + existing.len(), is_deletion: false };
        let deletion = format!("{CHANGE_ANNOTATION}={}", ChangeMark { is_deletion: true, ..mark });
        run(&["annotate", "--overwrite", &deletion], &existing)?;
        for mut batch in self.batches() {
            for (_, policy) in &mut batch {
                annotate(policy, mark);
            }
            run(&["apply"], &batch)?;
        }
        run(&["delete", "--ignore-not-found"], &[&existing[..], &self.staged].concat())
    }
}

fn annotate(policy: &mut Value, mark: ChangeMark) {
    if let Some(Value::Object(metadata)) = policy.get_mut("metadata")
        && let Value::Object(annotations) = metadata.entry("annotations").or_insert(json!({}))
    {
        annotations.insert(CHANGE_ANNOTATION.into(), mark.to_string().into());
    }
}

/// Returns true if a value is null, or consists only of empty objects, empty arrays and nulls.
fn is_blank(value: &Value) -> bool {
    match value {
        Value::Object(fields) => fields.values().all(is_blank),
        Value::Array(items) => items.iter().all(is_blank),
        other => other.is_null(),
    }
}

/// Returns the enforced form of a staged policy, without the metadata that belongs to the stored object.
fn enforced(kind: ObjectKind, staged: &Value) -> Value {
    let object_at =
        |pointer: &str| staged.pointer(pointer).and_then(Value::as_object).cloned().unwrap_or_default();
    let (mut metadata, mut spec) = (object_at("/metadata"), object_at("/spec"));
    metadata.retain(|key, _| ["name", "namespace", "labels", "annotations"].contains(&key.as_str()));
    if let Some(annotations) = metadata.get_mut("annotations").and_then(Value::as_object_mut) {
        annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
    }
    spec.remove("stagedAction");
    // Calico policies keep the API version of the staged policy, because the API group differs between clusters.
    let api_version = text(staged, "/apiVersion").filter(|_| kind != ObjectKind::NetworkPolicy);
    json!({"apiVersion": api_version.unwrap_or(kind.api_version()), "kind": kind.name(), "metadata": metadata, "spec": spec})
}

fn full_name(policy: &Value) -> String {
    let name = text(policy, "/metadata/name").unwrap_or_default();
    text(policy, "/metadata/namespace").map_or_else(|| name.into(), |namespace| format!("{namespace}/{name}"))
}

/// Returns the Calico NetworkPolicies that are enforced, each as `NAMESPACE/NAME`.
pub(super) fn calico_policies(shared: &Shared, agent: &Agent) -> Result<Vec<String>> {
    let store = shared.cluster.as_ref().map_or_else(|| Store::Agent(agent.clone()), Store::Kubernetes);
    Ok(store.list(CALICO_POLICY)?.iter().map(full_name).collect())
}

impl Store<'_> {
    fn list(&self, kind: ObjectKind) -> Result<Vec<Value>> {
        match self {
            Store::Agent(agent) => agent.ask(&Request::Get { kind, name: None }),
            Store::Kubernetes(kubectl) => {
                // With Calico's API server, both API groups list the same objects, so use only the first non-empty list.
                for api_version in API_VERSIONS {
                    if let Some(found) = list(kubectl, kind, api_version)?.filter(|found| !found.is_empty()) {
                        return Ok(found);
                    }
                }
                Ok(Vec::new())
            }
        }
    }
}

fn as_list(policies: &[Document]) -> Vec<u8> {
    let items: Vec<&Value> = policies.iter().map(|(_, policy)| policy).collect();
    json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string().into_bytes()
}
