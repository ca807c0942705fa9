//! What Calico's selectors know: pods, host endpoints and network sets, with their labels and those that they inherit.

use std::collections::BTreeMap;
use std::net::IpAddr;

use tartan_model::{Cidr, Name, ObjectName};
use tartan_objects::calico::{HostEndpoint, ObjectSelector, ServiceAccountMatch};
use tartan_objects::label::{self, texts};
use tartan_objects::object::PolicyObject;
use tartan_selector::Labels;
use tartan_selector::Selector;

use super::{Cluster, NamedPort, Pod, number_of};

/// Something with labels, which are its own and those that Calico adds.
pub(super) struct Known {
    labels: BTreeMap<String, String>,
    /// Names for its ports. Network sets have none.
    pub(super) ports: Vec<NamedPort>,
}

/// Whose labels something has beside its own.
#[derive(Clone, Copy)]
pub(super) enum Heritage {
    Namespace,
    Account,
}

impl Heritage {
    /// The label with the name of whose they are.
    fn name(self) -> &'static str {
        match self {
            Heritage::Namespace => "projectcalico.org/namespace",
            Heritage::Account => "projectcalico.org/serviceaccount",
        }
    }

    /// What inherited labels begin with.
    fn prefix(self) -> &'static str {
        match self {
            Heritage::Namespace => "pcns.",
            Heritage::Account => "pcsa.",
        }
    }
}

impl Known {
    pub(super) fn pod(cluster: &Cluster, pod: &Pod) -> Known {
        let namespace = &pod.name.namespace;
        let known = Known { labels: pod.labels.clone(), ports: pod.ports.clone() };
        let mut known = known.in_namespace(cluster, namespace);
        known.labels.insert("projectcalico.org/orchestrator".to_owned(), "k8s".to_owned());
        if let Some(account) = &pod.account {
            known.run_as(cluster, namespace, account);
        }
        known
    }

    /// Somebody of whom only the service account is known, and with it the namespace.
    pub(super) fn account(cluster: &Cluster, account: &ObjectName) -> Option<Known> {
        let namespace = account.namespace.as_ref()?;
        let known = Known { labels: BTreeMap::new(), ports: Vec::new() };
        let mut known = known.in_namespace(cluster, namespace);
        known.run_as(cluster, namespace, &account.name);
        Some(known)
    }

    /// A host endpoint also has the labels of its profiles. Its own win, then those of the first profile.
    pub(super) fn host(cluster: &Cluster, host: &HostEndpoint) -> Known {
        let mut labels = texts(&host.metadata.labels);
        for profile in host.spec.profiles.iter().filter_map(|name| cluster.profile(name)) {
            for (key, value) in texts(&profile.labels_to_apply) {
                labels.entry(key).or_insert(value);
            }
        }
        let ports = host.spec.ports.iter().map(|port| NamedPort {
            name: port.name.clone(),
            protocol: port.protocol,
            number: port.port,
        });
        Known { labels, ports: ports.collect() }
    }

    fn set(labels: &label::Labels) -> Known {
        Known { labels: texts(labels), ports: Vec::new() }
    }

    fn in_namespace(mut self, cluster: &Cluster, namespace: &Name) -> Known {
        self.inherit(Heritage::Namespace, namespace, cluster.labels_of(namespace));
        self
    }

    fn run_as(&mut self, cluster: &Cluster, namespace: &Name, account: &Name) {
        let object = ObjectName { namespace: Some(namespace.clone()), name: account.clone() };
        let labels = cluster.accounts.get(&object).cloned().unwrap_or_default();
        self.inherit(Heritage::Account, account, labels);
    }

    fn inherit(&mut self, heritage: Heritage, name: &Name, labels: BTreeMap<String, String>) {
        let with_prefix = |key: &str| format!("{}{key}", heritage.prefix());
        self.labels.extend(labels.into_iter().map(|(key, value)| (with_prefix(&key), value)));
        self.labels.insert(with_prefix("projectcalico.org/name"), name.to_string());
        self.labels.insert(heritage.name().to_owned(), name.to_string());
    }

    pub(super) fn matches(&self, selector: &ObjectSelector) -> bool {
        selector.matches(&self.labels)
    }

    pub(super) fn is_in(&self, namespace: &Name) -> bool {
        self.labels.label(Heritage::Namespace.name()) == Some(namespace.as_str())
    }

    /// Whether it is a pod that runs as one of these accounts.
    pub(super) fn runs_as(&self, accounts: &ServiceAccountMatch) -> bool {
        let account = self.labels.label(Heritage::Account.name());
        let is_named = accounts.names.is_empty()
            || account.is_some_and(|account| accounts.names.iter().any(|name| name.as_str() == account));
        let is_selected = |selector: &ObjectSelector| self.inherits(Heritage::Account, selector.selector());
        is_named && accounts.selector.iter().all(is_selected)
    }

    /// Whether its namespace, or its account, is selected: `all()` is any of them, and `global()` none.
    pub(super) fn inherits(&self, from: Heritage, selector: &Selector) -> bool {
        match selector {
            Selector::All => self.labels.contains_key(from.name()),
            Selector::Global => !self.labels.contains_key(from.name()),
            Selector::Not(inner) => !self.inherits(from, inner),
            Selector::And(all) => all.iter().all(|one| self.inherits(from, one)),
            Selector::Or(any) => any.iter().any(|one| self.inherits(from, one)),
            condition => condition.matches(&Inherited { labels: &self.labels, prefix: from.prefix() }),
        }
    }
}

/// Inherited labels, by the names that they have where they are from.
struct Inherited<'a> {
    labels: &'a BTreeMap<String, String>,
    prefix: &'a str,
}

impl Labels for Inherited<'_> {
    fn label(&self, name: &str) -> Option<&str> {
        self.labels.label(&format!("{}{name}", self.prefix))
    }
}

impl Cluster {
    /// All that has an address: at most one pod, and any number of host endpoints and network sets.
    pub(super) fn known_at(&self, address: IpAddr) -> Vec<Known> {
        let has_it = |nets: &[Cidr]| nets.iter().any(|net| net.contains(address));
        let known = |object: &PolicyObject| match object {
            PolicyObject::HostEndpoint(host) if host.spec.expected_ips.contains(&address) => {
                Some(Known::host(self, host))
            }
            PolicyObject::NetworkSet(set) if has_it(&set.spec.nets) => {
                Some(Known::set(&set.metadata.labels).in_namespace(self, &set.metadata.namespace))
            }
            PolicyObject::GlobalNetworkSet(set) if has_it(&set.spec.nets) => {
                Some(Known::set(&set.metadata.labels))
            }
            _ => None,
        };
        let pod = self.pod_at(address).map(|pod| Known::pod(self, pod));
        pod.into_iter().chain(self.objects.iter().filter_map(known)).collect()
    }
}

/// Whether one of these ports of a protocol has this name.
pub(super) fn calls(ports: &[NamedPort], name: &str, protocol: u8, number: u16) -> bool {
    let is_it = |port: &NamedPort| port.name == name && port.number == number;
    ports.iter().any(|port| is_it(port) && number_of(port.protocol) == protocol)
}
