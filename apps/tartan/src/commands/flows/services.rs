//! Names the Services that connections went through. One agent lists them when needed, so that no agent has to watch them.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tartan_api::rpc::Request;
use tartan_objects::object::{Object, PolicyObject};

use crate::client::agent::{Agent, SERVICE};

/// How long the list of Services is used.
const LIFETIME: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct ServiceNames {
    names: HashMap<std::net::IpAddr, String>,
    read_at: Option<Instant>,
}

impl ServiceNames {
    /// Returns `NAMESPACE/NAME` of the Service with a cluster IP, or else the address itself.
    pub(crate) fn name(&mut self, address: SocketAddr, agent: &Agent) -> String {
        if self.read_at.is_none_or(|time| time.elapsed() > LIFETIME) {
            self.read(agent);
        }
        self.names.get(&address.ip()).cloned().unwrap_or_else(|| address.to_string())
    }

    /// While the store is unreachable, the previous names stay.
    fn read(&mut self, agent: &Agent) {
        let objects = agent.ask::<Vec<Object>>(&Request::Get { kind: SERVICE, name: None });
        self.read_at = Some(Instant::now());
        let Ok(objects) = objects else { return };
        self.names.clear();
        for object in &objects {
            if let Object::Policy(PolicyObject::Service(service)) = object {
                self.names.extend(service.spec.addresses.iter().map(|address| (*address, object.name())));
            }
        }
    }
}
