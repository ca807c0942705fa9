//! Services that rules name: who is behind them, by what their backends are known to be, or else by the pods that they
//! select.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use tartan_model::{Cidr, ObjectName};
use tartan_objects::policy::Protocol;
use tartan_objects::service::{Backend, ServicePort, ServiceSpec};

use crate::Selector;
use crate::form::{PortSet, Ports, Remote, Traffic};
use crate::kubernetes::{pods_with, ports, with_labels, within};
use crate::labels::BACKENDS;
use crate::network_sets::{NetworkSet, SetKey};
use crate::ranges::AddressRanges;

/// A protocol, and a port if the Service leads to one. Of a Service without ports, which has protocol 0, only addresses are
/// known.
type Port = (u8, Option<u16>);

/// What is known of Services.
#[derive(Debug, Clone, Default)]
pub(crate) struct Services {
    objects: BTreeMap<ObjectName, ServiceSpec>,
    backends: BTreeMap<ObjectName, Vec<Backend>>,
}

impl Services {
    /// Learns a Service, or that it is gone.
    pub(crate) fn put(&mut self, name: &ObjectName, spec: Option<ServiceSpec>) {
        match spec {
            Some(spec) => self.objects.insert(name.clone(), spec),
            None => self.objects.remove(name),
        };
    }

    /// Learns the backends of a Service, or that they are not known any more.
    pub(crate) fn put_backends(&mut self, name: &ObjectName, backends: Option<Vec<Backend>>) {
        match backends {
            Some(backends) => self.backends.insert(name.clone(), backends),
            None => self.backends.remove(name),
        };
    }

    /// The ports of a Service, with those who serve each.
    pub(crate) fn servers(&self, name: &ObjectName) -> Vec<(Traffic, Remote)> {
        let at = |protocol, port: Ports| {
            let server = PortSet { any_of: Some(vec![port]), none_of: Vec::new() };
            Traffic { protocol, server, client: PortSet::default() }
        };
        if self.backends.contains_key(name) {
            let of_port = |(protocol, port): Port| {
                let is = Selector::Is(BACKENDS.into(), called(name, (protocol, port)));
                let ports = port.map_or(Ports::ALL, |port| Ports::Range(port, port));
                (at(protocol, ports), Remote { selector: Some(is), ..Remote::default() })
            };
            let served = self.ports(name).into_iter().filter(|(protocol, _)| *protocol != 0);
            return served.map(of_port).collect();
        }
        let Some((spec, pods)) = self.pods(name) else { return Vec::new() };
        let traffic = spec.ports.iter().map(|port| at(port.protocol.number(), ports(&port.target)));
        traffic.map(|traffic| (traffic, pods.clone())).collect()
    }

    /// Those who serve any port of a Service.
    pub(crate) fn members(&self, name: &ObjectName) -> Vec<Remote> {
        if self.backends.contains_key(name) {
            let any = Selector::StartsWith(BACKENDS.into(), format!("{name} "));
            return vec![Remote { selector: Some(any), ..Remote::default() }];
        }
        self.pods(name).map(|(_, pods)| pods).into_iter().collect()
    }

    /// The Service that has an address, and where it leads for TCP from this port.
    pub(crate) fn at(&self, called: SocketAddr) -> Option<(&ObjectName, Ports)> {
        let with_address = self.objects.iter().filter(|(_, spec)| spec.addresses.contains(&called.ip()));
        let mut all = with_address.flat_map(|(name, spec)| spec.ports.iter().map(move |port| (name, port)));
        let is_called = |port: &ServicePort| port.protocol == Protocol::Tcp && port.port == called.port();
        all.find(|(_, port)| is_called(port)).map(|(name, port)| (name, ports(&port.target)))
    }

    /// The backends of a Service; None if they are not known, but by the pods that it selects.
    pub(crate) fn backends(&self, name: &ObjectName) -> Option<&[Backend]> {
        self.backends.get(name).map(Vec::as_slice)
    }

    /// Whether the backends of any are known.
    pub(crate) fn has_backends(&self) -> bool {
        !self.backends.is_empty()
    }

    /// The backends of a Service as network sets, one for each port.
    pub(crate) fn sets<K>(&self, name: &ObjectName) -> Vec<(SetKey<K>, NetworkSet)> {
        let set = |port: Port| {
            let is_at = |backend: &&Backend| (backend.protocol, backend.port) == port;
            let at_port = self.backends.get(name).into_iter().flatten().filter(is_at);
            let set = NetworkSet {
                namespace: None,
                labels: Arc::default(),
                backends: Some(called(name, port)),
                ports: Vec::new(),
                addresses: AddressRanges::of(at_port.map(|backend| Cidr::host(backend.address))),
            };
            (SetKey::Backends(name.clone(), port.0, port.1), set)
        };
        self.ports(name).into_iter().map(set).collect()
    }

    /// The ports that backends of a Service serve.
    fn ports(&self, name: &ObjectName) -> BTreeSet<Port> {
        let backends = self.backends.get(name).into_iter().flatten();
        backends.map(|backend| (backend.protocol, backend.port)).collect()
    }

    /// The pods that a Service selects, if it selects any.
    fn pods(&self, name: &ObjectName) -> Option<(&ServiceSpec, Remote)> {
        Some((self.objects.get(name)?, pods_with(self.selector(name)?)))
    }

    /// Selects the same pods.
    pub(crate) fn selector(&self, name: &ObjectName) -> Option<Selector> {
        let spec = self.objects.get(name).filter(|spec| !spec.selector.is_empty())?;
        Some(with_labels(&spec.selector, within(name.namespace.as_ref()?, Selector::All)))
    }
}

/// The value of the label of backends. Names have no blanks, so no Service is called as another one begins.
fn called(service: &ObjectName, (protocol, port): Port) -> String {
    format!("{service} {protocol} {}", port.unwrap_or_default())
}
