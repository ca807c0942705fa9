//! The objects that Calico's selectors can match (pods, host endpoints and network sets), with their own and their
//! inherited labels.

use std::collections::BTreeMap;
use std::net::IpAddr;

use tartan_model::{Cidr, Name, ObjectName};
use tartan_objects::calico::{HostEndpoint, ObjectSelector, ServiceAccountMatch};
use tartan_objects::label::{self, texts};
use tartan_objects::object::PolicyObject;
use tartan_selector::Labels;
use tartan_selector::Selector;

use super::{Cluster, Flow, NamedPort, Pod, protocol_number};

/// A pod, host endpoint or network set. Its labels include the ones that Calico adds.
pub(super) struct Labelled {
    labels: BTreeMap<String, String>,
    /// Named ports. Network sets have none.
    pub(super) ports: Vec<NamedPort>,
}

/// The kind of object from which labels are inherited.
#[derive(Clone, Copy)]
pub(super) enum LabelSource {
    Namespace,
    Account,
}

impl LabelSource {
    /// Returns the key of the label that holds the namespace's or service account's name.
    fn name(self) -> &'static str {
        match self {
            LabelSource::Namespace => "projectcalico.org/namespace",
            LabelSource::Account => "projectcalico.org/serviceaccount",
        }
    }

    /// Returns the prefix that Calico adds to inherited label keys.
    fn prefix(self) -> &'static str {
        match self {
            LabelSource::Namespace => "pcns.",
            LabelSource::Account => "pcsa.",
        }
    }
}

impl Labelled {
    pub(super) fn pod(cluster: &Cluster, pod: &Pod) -> Labelled {
        let namespace = &pod.name.namespace;
        let labelled = Labelled { labels: pod.labels.clone(), ports: pod.ports.clone() };
        let mut labelled = labelled.in_namespace(cluster, namespace);
        labelled.labels.insert("projectcalico.org/orchestrator".to_owned(), "k8s".to_owned());
        if let Some(account) = &pod.account {
            labelled.run_as(cluster, namespace, account);
        }
        labelled
    }

    /// Returns the labels of a client that is known only by its service account, and so by its namespace.
    pub(super) fn account(cluster: &Cluster, account: &ObjectName) -> Option<Labelled> {
        let namespace = account.namespace.as_ref()?;
        let labelled = Labelled { labels: BTreeMap::new(), ports: Vec::new() };
        let mut labelled = labelled.in_namespace(cluster, namespace);
        labelled.run_as(cluster, namespace, &account.name);
        Some(labelled)
    }

    /// Returns a host endpoint with its profiles' labels added. On a conflict the endpoint's own label wins, then the
    /// earliest profile's.
    pub(super) fn host(cluster: &Cluster, host: &HostEndpoint) -> Labelled {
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
        Labelled { labels, ports: ports.collect() }
    }

    fn set(labels: &label::Labels) -> Labelled {
        Labelled { labels: texts(labels), ports: Vec::new() }
    }

    fn in_namespace(mut self, cluster: &Cluster, namespace: &Name) -> Labelled {
        self.inherit(LabelSource::Namespace, namespace, cluster.labels_of(namespace));
        self
    }

    fn run_as(&mut self, cluster: &Cluster, namespace: &Name, account: &Name) {
        let object = ObjectName { namespace: Some(namespace.clone()), name: account.clone() };
        let labels = cluster.accounts.get(&object).cloned().unwrap_or_default();
        self.inherit(LabelSource::Account, account, labels);
    }

    fn inherit(&mut self, source: LabelSource, name: &Name, labels: BTreeMap<String, String>) {
        let with_prefix = |key: &str| format!("{}{key}", source.prefix());
        self.labels.extend(labels.into_iter().map(|(key, value)| (with_prefix(&key), value)));
        self.labels.insert(with_prefix("projectcalico.org/name"), name.to_string());
        self.labels.insert(source.name().to_owned(), name.to_string());
    }

    pub(super) fn matches(&self, selector: &ObjectSelector) -> bool {
        selector.matches(&self.labels)
    }

    pub(super) fn is_in(&self, namespace: &Name) -> bool {
        self.labels.label(LabelSource::Namespace.name()) == Some(namespace.as_str())
    }

    /// Returns true if this is a pod whose service account matches `accounts`.
    pub(super) fn runs_as(&self, accounts: &ServiceAccountMatch) -> bool {
        let account = self.labels.label(LabelSource::Account.name());
        let is_named = accounts.names.is_empty()
            || account.is_some_and(|account| accounts.names.iter().any(|name| name.as_str() == account));
        let is_selected =
            |selector: &ObjectSelector| self.inherits(LabelSource::Account, selector.selector());
        is_named && accounts.selector.iter().all(is_selected)
    }

    /// Matches a selector against the labels of this object's namespace or service account. `all()` matches if the
    /// object has one, and `global()` if it has none.
    pub(super) fn inherits(&self, from: LabelSource, selector: &Selector) -> bool {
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

/// A view of inherited labels under their original keys, without the prefix.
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
    /// Returns the network sets with a name by which the flow's client has looked up its server.
    pub(super) fn sets_by_name(&self, flow: &Flow) -> Vec<Labelled> {
        let labelled = |object: &PolicyObject| match object {
            PolicyObject::NetworkSet(set) if self.has_looked_up(flow, &set.spec.allowed_egress_domains) => {
                Some(Labelled::set(&set.metadata.labels).in_namespace(self, &set.metadata.namespace))
            }
            PolicyObject::GlobalNetworkSet(set)
                if self.has_looked_up(flow, &set.spec.allowed_egress_domains) =>
            {
                Some(Labelled::set(&set.metadata.labels))
            }
            _ => None,
        };
        self.objects.iter().filter_map(labelled).collect()
    }

    /// Returns everything that has this address: at most one pod, and any number of host endpoints and network sets.
    pub(super) fn labelled_at(&self, address: IpAddr) -> Vec<Labelled> {
        let has_it = |nets: &[Cidr]| nets.iter().any(|net| net.contains(address));
        let labelled = |object: &PolicyObject| match object {
            PolicyObject::HostEndpoint(host) if host.spec.expected_ips.contains(&address) => {
                Some(Labelled::host(self, host))
            }
            PolicyObject::NetworkSet(set) if has_it(&set.spec.nets) => {
                Some(Labelled::set(&set.metadata.labels).in_namespace(self, &set.metadata.namespace))
            }
            PolicyObject::GlobalNetworkSet(set) if has_it(&set.spec.nets) => {
                Some(Labelled::set(&set.metadata.labels))
            }
            _ => None,
        };
        let pod = self.pod_at(address).map(|pod| Labelled::pod(self, pod));
        pod.into_iter().chain(self.objects.iter().filter_map(labelled)).collect()
    }
}

/// Returns true if `ports` contains a port with this name, protocol and number.
pub(super) fn has_named_port(ports: &[NamedPort], name: &str, protocol: u8, number: u16) -> bool {
    let is_it = |port: &NamedPort| port.name == name && port.number == number;
    ports.iter().any(|port| is_it(port) && protocol_number(port.protocol) == protocol)
}
