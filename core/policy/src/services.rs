//! Resolves the Services that rules refer to. A Service stands for its backend addresses if those are known, and
//! otherwise for the pods that its selector matches.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use tartan_model::{Cidr, Name, ObjectName};
use tartan_objects::policy::Protocol;
use tartan_objects::service::{Backend, ServicePort, ServiceSpec};

use crate::Selector;
use crate::form::{PeerMatch, PortSet, Ports, Traffic};
use crate::kubernetes::{pods_with, ports, with_labels, within};
use crate::labels::BACKENDS;
use crate::network_sets::{NetworkSet, SetKey};
use crate::ranges::AddressRanges;

/// The protocol and, if there is one, the port of a Service's backends. A Service without ports has protocol 0, and
/// only its backends' addresses are known.
type Port = (u8, Option<u16>);

/// The known Service objects and their backends.
#[derive(Debug, Clone, Default)]
pub(crate) struct Services {
    objects: BTreeMap<ObjectName, ServiceSpec>,
    backends: BTreeMap<ObjectName, Vec<Backend>>,
}

impl Services {
    /// Adds or replaces a Service, or removes it if `spec` is `None`.
    pub(crate) fn put(&mut self, name: &ObjectName, spec: Option<ServiceSpec>) {
        match spec {
            Some(spec) => self.objects.insert(name.clone(), spec),
            None => self.objects.remove(name),
        };
    }

    /// Sets the backends of a Service. `None` means that they are no longer known.
    pub(crate) fn put_backends(&mut self, name: &ObjectName, backends: Option<Vec<Backend>>) {
        match backends {
            Some(backends) => self.backends.insert(name.clone(), backends),
            None => self.backends.remove(name),
        };
    }

    /// Returns each target port of a Service, with a condition that matches the backends serving that port.
    pub(crate) fn servers(&self, name: &ObjectName) -> Vec<(Traffic, PeerMatch)> {
        let at = |protocol, port: Ports| {
            let server = PortSet { any_of: Some(vec![port]), none_of: Vec::new() };
            Traffic { protocol, server, client: PortSet::default() }
        };
        if self.backends.contains_key(name) {
            let of_port = |(protocol, port): Port| {
                let is = Selector::Is(BACKENDS.into(), backends_label(name, (protocol, port)));
                let ports = port.map_or(Ports::ALL, |port| Ports::Range(port, port));
                (at(protocol, ports), PeerMatch { selector: Some(is), ..PeerMatch::default() })
            };
            let served = self.ports(name).into_iter().filter(|(protocol, _)| *protocol != 0);
            return served.map(of_port).collect();
        }
        let Some((spec, pods)) = self.pods(name) else { return Vec::new() };
        let traffic = spec.ports.iter().map(|port| at(port.protocol.number(), ports(&port.target)));
        traffic.map(|traffic| (traffic, pods.clone())).collect()
    }

    /// Returns conditions that match the backends of a Service, on any port.
    pub(crate) fn members(&self, name: &ObjectName) -> Vec<PeerMatch> {
        if self.backends.contains_key(name) {
            let any = Selector::StartsWith(BACKENDS.into(), format!("{name} "));
            return vec![PeerMatch { selector: Some(any), ..PeerMatch::default() }];
        }
        self.pods(name).map(|(_, pods)| pods).into_iter().collect()
    }

    pub(crate) fn get(&self, name: &ObjectName) -> Option<(&ObjectName, &ServiceSpec)> {
        self.objects.get_key_value(name)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&ObjectName, &ServiceSpec)> {
        self.objects.iter()
    }

    /// Returns the Services of a namespace.
    pub(crate) fn within<'a>(
        &'a self,
        namespace: &'a Name,
    ) -> impl Iterator<Item = (&'a ObjectName, &'a ServiceSpec)> {
        self.objects.iter().filter(move |(name, _)| name.namespace.as_ref() == Some(namespace))
    }

    /// Finds the Service with this address and TCP port. Returns its name and the target port.
    pub(crate) fn find_by_address(&self, address: SocketAddr) -> Option<(&ObjectName, Ports)> {
        let with_address = self.objects.iter().filter(|(_, spec)| spec.addresses.contains(&address.ip()));
        let mut all = with_address.flat_map(|(name, spec)| spec.ports.iter().map(move |port| (name, port)));
        let is_match = |port: &ServicePort| port.protocol == Protocol::Tcp && port.port == address.port();
        all.find(|(_, port)| is_match(port)).map(|(name, port)| (name, ports(&port.target)))
    }

    /// Returns the backends of a Service, or `None` if they are unknown, in which case the Service's selector is used
    /// instead.
    pub(crate) fn backends(&self, name: &ObjectName) -> Option<&[Backend]> {
        self.backends.get(name).map(Vec::as_slice)
    }

    /// Returns true if the backends of at least one Service are known.
    pub(crate) fn has_backends(&self) -> bool {
        !self.backends.is_empty()
    }

    /// Returns the backends of a Service as network sets, one per port.
    pub(crate) fn sets<K>(&self, name: &ObjectName) -> Vec<(SetKey<K>, NetworkSet)> {
        let set = |port: Port| {
            let is_at = |backend: &&Backend| (backend.protocol, backend.port) == port;
            let at_port = self.backends.get(name).into_iter().flatten().filter(is_at);
            let set = NetworkSet {
                domains: Vec::new(),
                namespace: None,
                labels: Arc::default(),
                backends: Some(backends_label(name, port)),
                ports: Vec::new(),
                addresses: AddressRanges::of(at_port.map(|backend| Cidr::host(backend.address))),
            };
            (SetKey::Backends(name.clone(), port.0, port.1), set)
        };
        self.ports(name).into_iter().map(set).collect()
    }

    /// Returns the protocols and ports that a Service's backends serve.
    fn ports(&self, name: &ObjectName) -> BTreeSet<Port> {
        let backends = self.backends.get(name).into_iter().flatten();
        backends.map(|backend| (backend.protocol, backend.port)).collect()
    }

    /// Returns a Service's spec and a condition that matches its pods, or `None` if the Service has no selector.
    fn pods(&self, name: &ObjectName) -> Option<(&ServiceSpec, PeerMatch)> {
        Some((self.objects.get(name)?, pods_with(self.selector(name)?)))
    }

    /// Returns a selector for a Service's pods, or `None` if the Service is unknown or has no selector.
    pub(crate) fn selector(&self, name: &ObjectName) -> Option<Selector> {
        let spec = self.objects.get(name).filter(|spec| !spec.selector.is_empty())?;
        Some(with_labels(&spec.selector, within(name.namespace.as_ref()?, Selector::All)))
    }
}

/// Returns the value of the [`BACKENDS`] label for one port of a Service. Names cannot contain spaces, so the prefix
/// `"{service} "` matches only this Service.
fn backends_label(service: &ObjectName, (protocol, port): Port) -> String {
    format!("{service} {protocol} {}", port.unwrap_or_default())
}
