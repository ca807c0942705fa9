//! The labels of an endpoint: its own, its namespace's and its service account's, in Calico's words for them.

use std::borrow::Cow;
use std::collections::BTreeMap;

use tartan_model::Name;
use tartan_objects::label;

use crate::{Labels, Selector};

/// Labels by name.
pub(crate) type LabelMap = BTreeMap<String, String>;
/// The labels of each namespace.
pub(crate) type Namespaces = BTreeMap<Name, LabelMap>;

/// What the labels of a namespace are called by.
pub(crate) const NAMESPACE_PREFIX: &str = "pcns.";
/// What the labels of a service account are called by.
pub(crate) const ACCOUNT_PREFIX: &str = "pcsa.";
/// The label that tells an endpoint's namespace.
pub(crate) const NAMESPACE: &str = "projectcalico.org/namespace";
/// The label that tells its service account.
pub(crate) const ACCOUNT: &str = "projectcalico.org/serviceaccount";
/// The label that all pods have and nothing else, always with the value [`KUBERNETES`].
const ORCHESTRATOR: &str = "projectcalico.org/orchestrator";
const KUBERNETES: &str = "k8s";
/// The label of backends of a Service. No selector that people write can have it: it is no label there.
pub(crate) const BACKENDS: &str = "~backends";
/// Its value for all that pods get addresses from. No Service is called so.
pub(crate) const POOLS: &str = "pools";
/// Stands before labels of the endpoint itself that are called as one of these: no label has it in its name.
const OWN: char = '=';
/// The labels that every namespace has by itself: one from Kubernetes ("Automatic labelling"), one from Calico, which gives
/// the latter to service accounts, too.
const NAME: &str = "kubernetes.io/metadata.name";
const CALICO_NAME: &str = "projectcalico.org/name";

/// Labels of all that an endpoint belongs to. What is said of its namespace or service account cannot be said by the
/// endpoint itself, whatever its own labels are called.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EndpointLabels<'a> {
    /// Its own.
    pub(crate) own: &'a label::Labels,
    /// Its namespace; None for what lives in none.
    pub(crate) namespace: Option<&'a Name>,
    /// The labels of its namespace.
    pub(crate) of_namespace: Option<&'a LabelMap>,
    /// Its service account.
    pub(crate) account: Option<&'a str>,
    /// The labels of its service account.
    pub(crate) of_account: Option<&'a LabelMap>,
    /// Whether it is a pod.
    pub(crate) is_pod: bool,
    /// The Service whose backends it stands for.
    pub(crate) backends: Option<&'a str>,
}

impl Labels for EndpointLabels<'_> {
    fn label(&self, name: &str) -> Option<&str> {
        let namespace = self.namespace.map(Name::as_str);
        if let Some(name) = name.strip_prefix(OWN) {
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
            BACKENDS => self.backends,
            _ => self.own_value(name),
        }
    }
}

impl EndpointLabels<'_> {
    /// Whether a selector picks it. Backends are picked by none that people write, whatever it says.
    pub(crate) fn fit(&self, selector: &Selector) -> bool {
        let is_about_backends = match selector {
            Selector::Is(label, _) | Selector::StartsWith(label, _) => label == BACKENDS,
            _ => false,
        };
        self.backends.is_some() == is_about_backends && selector.matches(self)
    }

    fn own_value(&self, name: &str) -> Option<&str> {
        self.own.get(name).map(label::LabelValue::as_str)
    }

    /// Every label with its value by the name that [`posted`] gives it; `to` hears each once.
    pub(crate) fn each(&self, mut to: impl FnMut(&str, &str)) {
        for (name, value) in self.own {
            to(&own_label(name.as_str()), value.as_str());
        }
        if let Some(namespace) = self.namespace {
            to(NAMESPACE, namespace.as_str());
        }
        let is_other = |(name, _): &(&String, &String)| ![NAME, CALICO_NAME].contains(&name.as_str());
        for (name, value) in self.of_namespace.into_iter().flatten().filter(is_other) {
            to(&format!("{NAMESPACE_PREFIX}{name}"), value);
        }
        if let Some(account) = self.account {
            to(ACCOUNT, account);
        }
        for (name, value) in self.of_account.into_iter().flatten().filter(|(name, _)| *name != CALICO_NAME) {
            to(&format!("{ACCOUNT_PREFIX}{name}"), value);
        }
        if let Some(backends) = self.backends {
            to(BACKENDS, backends);
        }
    }
}

/// Returns the name under which an index finds a label: some labels have the same value under several names. None for the
/// label that tells nothing among pods.
pub(crate) fn posted(label: &str) -> Option<&str> {
    let is_name = |prefix: &str, names: &[&str]| {
        let name = label.strip_prefix(prefix);
        name.is_some_and(|name| names.contains(&name))
    };
    if label == ORCHESTRATOR {
        None
    } else if is_name(NAMESPACE_PREFIX, &[NAME, CALICO_NAME]) {
        Some(NAMESPACE)
    } else if is_name(ACCOUNT_PREFIX, &[CALICO_NAME]) {
        Some(ACCOUNT)
    } else {
        Some(label)
    }
}

/// What an endpoint's own label is called among all its labels.
pub(crate) fn own_label(name: &str) -> Cow<'_, str> {
    let reserved = name.starts_with(NAMESPACE_PREFIX)
        || name.starts_with(ACCOUNT_PREFIX)
        || [NAMESPACE, ACCOUNT, ORCHESTRATOR].contains(&name);
    if reserved { Cow::Owned(format!("{OWN}{name}")) } else { Cow::Borrowed(name) }
}

fn get<'a>(labels: Option<&'a LabelMap>, name: &str) -> Option<&'a str> {
    labels?.get(name).map(String::as_str)
}
