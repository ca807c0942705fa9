//! Checks of DNS name rules. The pod `named` on `n1` may reach only `*.allowed.test`, whose servers are on the outside host.

use std::net::{IpAddr, UdpSocket};
use std::path::PathBuf;

use serde_json::json;
use tartan_model::Family;
use tartan_scenarios::lookups::{DENIED_TIMEOUT, RESOLVER, RESOLVER_V6, Stub, only_names, server_address};
use tartan_scenarios::policies::add_pods;
use tartan_scenarios::{Lab, inside};

use crate::{apply, network_with};

const PORT: u16 = 6060;
const ALLOWED: u8 = 1;
const DENIED: u8 = 0;

pub(crate) struct Names {
    client: PathBuf,
    resolver: IpAddr,
    server: UdpSocket,
    /// The number of the next unused address.
    next: u32,
    has_leaked: bool,
}

impl Names {
    pub(crate) fn add(lab: &Lab) -> Names {
        lab.serve_outside_names();
        add_pods(lab, &["named@n1"]);
        let resolver = if lab.addresses("default/named")[0].is_ipv4() { RESOLVER } else { RESOLVER_V6 };
        let network = network_with(lab, "trustedResolvers", json!([resolver])).unwrap();
        apply(lab, "n1", &format!("{network}\n---\n{}", only_names("named", &["*.allowed.test"]))).ok();
        let server = inside(&lab.netns("outside"), || UdpSocket::bind(("::", PORT))).unwrap();
        server.set_read_timeout(Some(DENIED_TIMEOUT)).unwrap();
        Names { client: lab.netns("default_named"), resolver, server, next: 0, has_leaked: false }
    }

    /// Sends datagrams to three new addresses: one that was not looked up, one with a denied name, and one with an allowed
    /// name. Returns true if the last one arrives.
    pub(crate) fn probe(&mut self) -> bool {
        let (family, first) = (Family::of(self.resolver), self.next);
        self.next += 3;
        inside(&self.client, || {
            let mut stub = Stub::udp(self.resolver, DENIED_TIMEOUT);
            let socket = UdpSocket::bind(("::", 0)).unwrap();
            for (number, (domain, mark)) in
                (first..).zip([(None, DENIED), (Some("other"), DENIED), (Some("allowed"), ALLOWED)])
            {
                // Ignore errors, because a fault may have disconnected the pod.
                domain.map(|domain| stub.resolve(&format!("h{number}.{domain}.test"), family));
                socket.send_to(&[mark], (server_address(family, number), PORT)).ok();
            }
        });
        let mut mark = [DENIED];
        while mark != [ALLOWED] && self.server.recv(&mut mark).is_ok() {
            self.has_leaked |= mark == [DENIED];
        }
        mark == [ALLOWED]
    }

    /// Returns true if a denied datagram has arrived since the last call.
    pub(crate) fn take_leak(&mut self) -> bool {
        std::mem::take(&mut self.has_leaked)
    }
}
