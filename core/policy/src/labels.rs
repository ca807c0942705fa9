//! The labels that selectors can match on an endpoint: its own, its namespace's and its service account's. They are
//! combined into one set of labels, using Calico's naming conventions.

use std::borrow::Cow;
use std::collections::BTreeMap;

use tartan_model::{Name, PodName};
use tartan_objects::label::{self, POD_NAME_LABEL};

use crate::{Labels, Selector};

/// Label values by label name.
pub(crate) type LabelMap = BTreeMap<String, String>;
/// The labels of each namespace.
pub(crate) type Namespaces = BTreeMap<Name, LabelMap>;

/// Prefix under which an endpoint inherits the labels of its namespace.
pub(crate) const NAMESPACE_PREFIX: &str = "pcns.";
/// Prefix under which an endpoint inherits the labels of its service account.
pub(crate) const ACCOUNT_PREFIX: &str = "pcsa.";
/// The label that holds the name of an endpoint's namespace.
pub(crate) const NAMESPACE: &str = "projectcalico.org/namespace";
/// The label that holds the name of an endpoint's service account.
pub(crate) const ACCOUNT: &str = "projectcalico.org/serviceaccount";
/// A label that every pod has, and only pods. Its value is always [`KUBERNETES`].
const ORCHESTRATOR: &str = "projectcalico.org/orchestrator";
const KUBERNETES: &str = "k8s";
/// Internal label that marks the backends of a Service. The name is not a valid label name, so users' selectors cannot
/// contain it.
pub(crate) const BACKENDS: &str = "~backends";
/// Value of [`BACKENDS`] for the network set that holds the pod IP pools. It cannot collide with the value for a
/// Service.
pub(crate) const POOLS: &str = "pools";
/// Value of [`BACKENDS`] for the network sets that hold the addresses of nodes.
pub(crate) const NODES: &str = "nodes";

/// Prefix that escapes an endpoint's own label if its name collides with one of the reserved names above. Valid label
/// names never contain this character.
pub(crate) const OWN_LABEL_PREFIX: char = '=';
/// Label with the namespace's name, which Kubernetes adds to every namespace ("Automatic labelling").
const NAME: &str = "kubernetes.io/metadata.name";
/// Label with the object's name, which Calico adds to every namespace and service account.
const CALICO_NAME: &str = "projectcalico.org/name";

/// The labels of a pod that an EgressGateway's selectors can match. They are the same as for a policy, but exclude the labels
/// of the pod's ServiceAccount.
#[derive(Debug, Clone, Copy)]
pub struct PodLabels<'a> {
    pub pod: &'a PodName,
    pub own: &'a label::Labels,
    pub of_namespace: &'a BTreeMap<String, String>,
    pub account: Option<&'a Name>,
}

impl PodLabels<'_> {
    pub fn matches(&self, selector: &Selector) -> bool {
        selector.matches(&EndpointLabels {
            own: self.own,
            namespace: Some(&self.pod.namespace),
            of_namespace: Some(self.of_namespace),
            account: self.account.map(Name::as_str),
            of_account: None,
            is_pod: true,
            pod: Some(self.pod.name.as_str()),
            backends: None,
        })
    }

    pub fn namespace_matches(&self, selector: &Selector) -> bool {
        selector.matches(&NamespaceLabels { name: &self.pod.namespace, own: self.of_namespace })
    }
}

/// A namespace's own labels, and those that hold its name.
struct NamespaceLabels<'a> {
    name: &'a Name,
    own: &'a LabelMap,
}

impl Labels for NamespaceLabels<'_> {
    fn label(&self, name: &str) -> Option<&str> {
        if [NAME, CALICO_NAME].contains(&name) { Some(self.name.as_str()) } else { self.own.label(name) }
    }
}

/// A combined view of the labels of an endpoint, its namespace and its service account. An endpoint cannot spoof
/// namespace or service account labels by giving its own labels reserved names.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EndpointLabels<'a> {
    /// The endpoint's own labels.
    pub(crate) own: &'a label::Labels,
    /// `None` for host endpoints and cluster-scoped network sets.
    pub(crate) namespace: Option<&'a Name>,
    /// The labels of the endpoint's namespace.
    pub(crate) of_namespace: Option<&'a LabelMap>,
    /// The name of the endpoint's service account.
    pub(crate) account: Option<&'a str>,
    /// The labels of the endpoint's service account.
    pub(crate) of_account: Option<&'a LabelMap>,
    pub(crate) is_pod: bool,
    /// The name of a pod, which is the default value of the label [`POD_NAME_LABEL`].
    pub(crate) pod: Option<&'a str>,
    /// Value of the [`BACKENDS`] label, for a network set that represents Service backends or the pod IP pools.
    pub(crate) backends: Option<&'a str>,
}

impl Labels for EndpointLabels<'_> {
    fn label(&self, name: &str) -> Option<&str> {
        let namespace = self.namespace.map(Name::as_str);
        if let Some(name) = name.strip_prefix(OWN_LABEL_PREFIX) {
            return self.own_value(name);
        }
        if let Some(name) = name.strip_prefix(NAMESPACE_PREFIX) {
            return if [NAME, CALICO_NAME].contains(&name) {
                namespace
            } else {
                get(self.of_namespace, name)
            };
        }
        if let Some(name) = name.strip_prefix(ACCOUNT_PREFIX) {
            return if name == CALICO_NAME { self.account } else { get(self.of_account, name) };
        }
        match name {
            NAMESPACE => namespace,
            ACCOUNT => self.account,
            ORCHESTRATOR => self.is_pod.then_some(KUBERNETES),
            POD_NAME_LABEL => self.own_value(name).or(self.pod),
            BACKENDS => self.backends,
            _ => self.own_value(name),
        }
    }
}

impl EndpointLabels<'_> {
    /// Returns true if the selector matches these labels. Sets of Service backends match only the internal selectors on
    /// [`BACKENDS`], and never a user's selector, not even `all()`.
    pub(crate) fn matches(&self, selector: &Selector) -> bool {
        self.backends.is_some() == is_internal(selector) && selector.matches(self)
    }

    fn own_value(&self, name: &str) -> Option<&str> {
        self.own.get(name).map(label::LabelValue::as_str)
    }

    /// Calls `visit` once for each label, with the name under which it is indexed (see [`indexed_name`]) and its value.
    pub(crate) fn for_each(&self, mut visit: impl FnMut(&str, &str)) {
        for (name, value) in self.own {
            visit(&own_label(name.as_str()), value.as_str());
        }
        if let Some(namespace) = self.namespace {
            visit(NAMESPACE, namespace.as_str());
        }
        let is_other = |(name, _): &(&String, &String)| ![NAME, CALICO_NAME].contains(&name.as_str());
        for (name, value) in self.of_namespace.into_iter().flatten().filter(is_other) {
            visit(&format!("{NAMESPACE_PREFIX}{name}"), value);
        }
        if let Some(account) = self.account {
            visit(ACCOUNT, account);
        }
        for (name, value) in self.of_account.into_iter().flatten().filter(|(name, _)| *name != CALICO_NAME) {
            visit(&format!("{ACCOUNT_PREFIX}{name}"), value);
        }
        if let Some(backends) = self.backends {
            visit(BACKENDS, backends);
        }
    }
}

/// Returns true if a selector requires the label [`BACKENDS`].
fn is_internal(selector: &Selector) -> bool {
    match selector {
        Selector::Is(label, _) | Selector::StartsWith(label, _) => label == BACKENDS,
        Selector::And(parts) => parts.iter().any(is_internal),
        _ => false,
    }
}

/// Returns the canonical name under which a label is indexed, since some labels are aliases of others. Returns `None`
/// for the orchestrator and the pod's name, which are not indexed because all pods have them.
pub(crate) fn indexed_name(label: &str) -> Option<&str> {
    let is_name = |prefix: &str, names: &[&str]| {
        let name = label.strip_prefix(prefix);
        name.is_some_and(|name| names.contains(&name))
    };
    if [ORCHESTRATOR, POD_NAME_LABEL].contains(&label) {
        None
    } else if is_name(NAMESPACE_PREFIX, &[NAME, CALICO_NAME]) {
        Some(NAMESPACE)
    } else if is_name(ACCOUNT_PREFIX, &[CALICO_NAME]) {
        Some(ACCOUNT)
    } else {
        Some(label)
    }
}

/// Returns the name of an endpoint's own label in the combined view, escaped if it collides with a reserved name.
pub(crate) fn own_label(name: &str) -> Cow<'_, str> {
    let reserved = name.starts_with(NAMESPACE_PREFIX)
        || name.starts_with(ACCOUNT_PREFIX)
        || [NAMESPACE, ACCOUNT, ORCHESTRATOR].contains(&name);
    if reserved { Cow::Owned(format!("{OWN_LABEL_PREFIX}{name}")) } else { Cow::Borrowed(name) }
}

fn get<'a>(labels: Option<&'a LabelMap>, name: &str) -> Option<&'a str> {
    labels?.get(name).map(String::as_str)
}
