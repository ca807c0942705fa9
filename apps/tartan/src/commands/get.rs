//! `tartan get`: lists objects of the store.

use anyhow::Result;
use tartan_api::gateways::GatewayRow;
use tartan_api::rpc::{Failure, FailureCode, Request};
use tartan_api::verb::{NodeRow, Status};
use tartan_model::{Code, Name, NameError, NetworkName};
use tartan_objects::object::{Object, ObjectKind};

use crate::client::agent::is_unknown_kind;
use crate::client::agent::{Agent, is_not_found};
use crate::client::fleet::agent;
use crate::client::target::Shared;
use crate::input::suggest::{did_you_mean, with_suggestion};
use crate::input::usage::Usage;
use crate::output::table;
use crate::output::{Output, print, say};

/// The kind of objects that `tartan get` lists.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Listing {
    Kind(ObjectKind),
    /// The policies of all kinds.
    Policies,
    All,
}

/// Runs `tartan get`: prints the matching objects from the store.
pub(crate) fn run(
    shared: &Shared,
    listing: Listing,
    name: Option<&str>,
    namespace: Option<&Name>,
) -> Result<()> {
    let kind = match (listing, name) {
        (Listing::Kind(kind), _) => kind,
        (Listing::Policies, None) => {
            return of_kinds(shared, namespace, "policies", |kind| kind.name().ends_with("Policy"));
        }
        (Listing::All, None) => return of_kinds(shared, namespace, "objects", |_| true),
        (Listing::All, Some(_)) => {
            return Err(Usage("`all` takes no name; specify the object's kind".into()).into());
        }
        (Listing::Policies, Some(_)) => {
            return Err(Usage("specify the policy's kind, as in: tartan get netpol NAME".into()).into());
        }
    };
    let name = name.map(|name| checked_name(kind, name, namespace)).transpose()?;
    let agent = agent(shared)?;
    let found = objects(&agent, kind, name.as_deref(), namespace);
    if found.as_ref().err().is_none_or(is_not_found) {
        warn_about_unreadable(&agent, &[kind], name.as_deref());
    }
    let is_wanted = |full: &str| match &name {
        Some(name) => name == full,
        None => is_in(kind, full, namespace),
    };
    // A running pod or node may have no object in the store. Tables still list it, but JSON and YAML contain only objects that
    // `apply` can read back.
    let stored = found.as_deref().unwrap_or_default();
    let running = match kind {
        _ if found.as_ref().is_err_and(|error| !is_not_found(error)) => None,
        ObjectKind::Pod => {
            let mut pods = agent.all_endpoints().unwrap_or_default();
            pods.retain(|row| is_wanted(&row.pod.to_string()));
            (!pods.is_empty()).then(|| (table::pods_with_objects(stored, &pods), "pods"))
        }
        ObjectKind::Node => {
            let mut nodes: Vec<NodeRow> = agent.ask(&Request::Nodes).unwrap_or_default();
            nodes.retain(|row| is_wanted(row.name.as_str()));
            (!nodes.is_empty()).then(|| (table::nodes_with_objects(stored, &nodes), "nodes"))
        }
        ObjectKind::EgressGateway if !stored.is_empty() => {
            let states: Vec<GatewayRow> = agent.ask(&Request::EgressGateways)?;
            Some((table::gateways_with_state(stored, &states), "gateways"))
        }
        _ => None,
    };
    match (running, shared.output) {
        (Some((text, _)), Output::Table | Output::Wide) => return shared.show(&(), || text),
        (Some((_, verb)), _) if stored.is_empty() => {
            say(format_args!(
                "note: this lists {kind} objects only; for the running {verb}: tartan {verb} -o json"
            ));
        }
        _ => {}
    }
    let objects = found.map_err(|error| suggesting(error, &agent, kind, name.as_deref()))?;
    show_objects(shared, &objects, || table::objects(kind, &objects))
}

/// Warns about the objects that a list omits: Kubernetes may store objects that Tartan cannot read.
fn warn_about_unreadable(agent: &Agent, kinds: &[ObjectKind], name: Option<&str>) {
    use ObjectKind::{Namespace, Node, Pod, ServiceAccount};
    if kinds.iter().all(|kind| matches!(kind, Namespace | Node | Pod | ServiceAccount)) {
        return;
    }
    let Ok(status) = agent.ask::<Status>(&Request::Status) else { return };
    let codes = [Code::ObjectNotUnderstood, Code::PolicyNotUnderstood, Code::UnusedObjectNotUnderstood]
        .map(Code::as_str);
    let name = name.map(|name| format!("{name} ")).unwrap_or_default();
    for condition in status.conditions {
        let is_listed = kinds.iter().any(|kind| condition.message.starts_with(&format!("{kind} {name}")));
        if is_listed && codes.contains(&condition.code.as_str()) {
            say(format_args!("warning: {}", condition.message));
        }
    }
}

/// Adds the closest name to an error about an object that does not exist.
pub(crate) fn suggesting(
    error: anyhow::Error,
    agent: &Agent,
    kind: ObjectKind,
    name: Option<&str>,
) -> anyhow::Error {
    let Some(name) = name.filter(|_| is_not_found(&error)) else { return error };
    let all = objects(agent, kind, None, None).unwrap_or_default();
    with_suggestion(error, &did_you_mean(name, all.iter().map(Object::name)))
}

fn of_kinds(
    shared: &Shared,
    namespace: Option<&Name>,
    plural: &str,
    is_wanted: fn(&ObjectKind) -> bool,
) -> Result<()> {
    let agent = agent(shared)?;
    let (mut all, mut tables) = (Vec::new(), Vec::new());
    let kinds: Vec<ObjectKind> = ObjectKind::ALL.into_iter().filter(is_wanted).collect();
    for &kind in &kinds {
        let found = match objects(&agent, kind, None, namespace) {
            // An older agent has no objects of a kind that it does not know.
            Err(error) if is_unknown_kind(&error, kind) => continue,
            found => found?,
        };
        tables.extend((!found.is_empty()).then(|| format!("{kind}:\n{}", table::objects(kind, &found))));
        all.extend(found);
    }
    warn_about_unreadable(&agent, &kinds, None);
    show_objects(
        shared,
        &all,
        || if tables.is_empty() { format!("no {plural}\n") } else { tables.join("\n") },
    )
}

fn objects(
    agent: &Agent,
    kind: ObjectKind,
    name: Option<&str>,
    namespace: Option<&Name>,
) -> Result<Vec<Object>> {
    let mut objects: Vec<Object> = agent.ask(&Request::Get { kind, name: name.map(Into::into) })?;
    objects.retain(|object| is_in(kind, &object.name(), namespace));
    if let (Some(name), []) = (name, objects.as_slice()) {
        let word = kind.words().first().copied().unwrap_or_default();
        let message = format!("there is no {kind} {name}; `tartan get {word}` lists the existing ones");
        return Err(Failure { code: FailureCode::NotFound, message }.into());
    }
    Ok(objects)
}

/// Returns true if the object with this full name is in `namespace`. Also true if no namespace is given or the kind is not
/// namespaced.
fn is_in(kind: ObjectKind, name: &str, namespace: Option<&Name>) -> bool {
    namespace
        .filter(|_| kind.is_namespaced())
        .is_none_or(|namespace| name.starts_with(&format!("{namespace}/")))
}

fn show_objects(shared: &Shared, objects: &[Object], table: impl FnOnce() -> String) -> Result<()> {
    if shared.output != Output::Yaml {
        return shared.show(&objects, table);
    }
    print(&to_yaml(objects)?)
}

fn to_yaml(objects: &[Object]) -> Result<String> {
    let documents = objects.iter().map(serde_saphyr::to_string).collect::<Result<Vec<_>, _>>()?;
    Ok(documents.join("---\n"))
}

/// Returns all of the store's objects, as `tartan apply` reads them.
pub(crate) fn export(agent: &Agent) -> Result<String> {
    let mut all = Vec::new();
    for kind in ObjectKind::ALL {
        match objects(agent, kind, None, None) {
            Err(error) if is_unknown_kind(&error, kind) => {}
            found => all.extend(found?),
        }
    }
    to_yaml(&all)
}

/// Validates an object's name and returns its full form. For a namespaced kind that is `NAMESPACE/NAME`, where the namespace
/// defaults to `default`.
pub(crate) fn checked_name(kind: ObjectKind, name: &str, namespace: Option<&Name>) -> Result<String, Usage> {
    let usage = |error: NameError| Usage(error.to_string());
    let (namespace, name) = match name.split_once('/') {
        Some((_, name)) if !kind.is_namespaced() => {
            return Err(Usage(format!("a {kind} has no namespace: write only its name, {name:?}")));
        }
        Some((namespace, name)) => (namespace, name),
        None => (namespace.map_or("default", Name::as_str), name),
    };
    match kind {
        ObjectKind::ClusterNetwork | ObjectKind::Namespace => {
            name.parse::<NetworkName>().map(String::from).map_err(usage)
        }
        kind if kind.is_namespaced() => {
            let namespace: NetworkName = namespace.parse().map_err(usage)?;
            let name: Name = name.parse().map_err(usage)?;
            Ok(format!("{namespace}/{name}"))
        }
        _ => name.parse::<Name>().map(String::from).map_err(usage),
    }
}
