//! Sample values for this crate's tests.

use std::net::SocketAddr;

use tartan_dataplane::services::{Balancer, Frontend, Host};
use tartan_model::{ObjectName, Protocol};

pub(crate) fn name() -> ObjectName {
    "shop/web".parse().unwrap()
}

pub(crate) fn socket(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

pub(crate) fn balancer(protocol: Protocol, frontend: &str, endpoints: &[&str]) -> Balancer {
    let address = socket(frontend);
    let endpoints: Vec<SocketAddr> = endpoints.iter().copied().map(socket).collect();
    Balancer {
        frontend: Frontend { host: Host::Address(address.ip()), protocol, port: address.port() },
        serving: endpoints.clone(),
        endpoints,
        for_outside: None,
        is_refused: false,
        masquerades_pods: false,
        owns_address: true,
        sources: Vec::new(),
        affinity: None,
    }
}
