//! Looks up the names of the Services that connections went through. The list is fetched from one agent on demand, so that no
//! agent has to watch Services for this.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use tartan_api::rpc::Request;
use tartan_api::services::ServiceRow;
use tartan_objects::object::{Object, ObjectKind, PolicyObject, PolicyObjectKind};

use crate::client::agent::Agent;

/// How long the list of Services is cached.
const LIFETIME: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct ServiceNames {
    names: HashMap<IpAddr, String>,
    /// The Services by external address and port. A node port has no address.
    ports: HashMap<(Option<IpAddr>, u16), String>,
    read_at: Option<Instant>,
}

impl ServiceNames {
    /// Returns `NAMESPACE/NAME` of the Service with this address and port, or the address as text if there is no such Service.
    pub(crate) fn name(&mut self, address: SocketAddr, agent: &Agent) -> String {
        if self.read_at.is_none_or(|time| time.elapsed() > LIFETIME) {
            self.read(agent);
        }
        let by_port = || {
            [Some(address.ip()), None].into_iter().find_map(|host| self.ports.get(&(host, address.port())))
        };
        self.names.get(&address.ip()).or_else(by_port).cloned().unwrap_or_else(|| address.to_string())
    }

    /// Refreshes the list of Services. Keeps the previous names while the store is unreachable.
    fn read(&mut self, agent: &Agent) {
        self.read_at = Some(Instant::now());
        // Both sources are needed. The store has the Services that another proxy implements, and only Tartan's own list has
        // those that labels declare.
        if let Ok(objects) = agent.ask::<Vec<Object>>(&Request::Get {
            kind: ObjectKind::Policy(PolicyObjectKind::Service),
            name: None,
        }) {
            (self.names, self.ports) = Default::default();
            for object in &objects {
                let Object::Policy(PolicyObject::Service(service)) = object else { continue };
                let ports = service
                    .spec
                    .ports
                    .iter()
                    .map(|it| (it.port, Some(it.node_port).filter(|port| *port != 0)));
                self.add(&object.name(), (&service.spec.addresses, &[]), ports);
            }
        }
        for row in agent.ask::<Vec<ServiceRow>>(&Request::Services).unwrap_or_default() {
            let ports = row.ports.iter().map(|port| (port.port, port.node_port));
            self.add(
                &format!("{}/{}", row.namespace, row.name),
                (&row.addresses, &row.external_addresses),
                ports,
            );
        }
    }

    fn add(
        &mut self,
        name: &str,
        (own, external): (&[IpAddr], &[IpAddr]),
        ports: impl Iterator<Item = (u16, Option<u16>)>,
    ) {
        self.names.extend(own.iter().map(|address| (*address, name.into())));
        for (port, node_port) in ports {
            let keys = external
                .iter()
                .map(|address| (Some(*address), port))
                .chain(node_port.map(|port| (None, port)));
            self.ports.extend(keys.map(|key| (key, name.into())));
        }
    }
}
