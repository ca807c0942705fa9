//! Finds the connections that a packet of the kernel's log may belong to.

use std::net::IpAddr;

use tartan_dataplane::Denial;
use tartan_model::Direction;
use tartan_policy::explain::{DEFAULT_CLIENT_PORT, Flow};

/// The first port that Linux gives to clients (`ip_local_port_range`).
const FIRST_OF_CLIENTS: u16 = 32_768;

/// Packets that are told from others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Packets {
    direction: Direction,
    pub(super) source: IpAddr,
    destination: IpAddr,
    protocol: u8,
    port: Option<u16>,
    icmp_type: Option<u8>,
}

/// Which end of its connection a packet comes from. The kernel's log does not tell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Client,
    Server,
}

/// A connection that packets are a part of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Connection {
    pub(super) direction: Direction,
    pub(super) client: IpAddr,
    pub(super) server: IpAddr,
    pub(super) protocol: u8,
    pub(super) port: Option<u16>,
    pub(super) icmp_type: Option<u8>,
}

impl Packets {
    pub(super) fn of(denial: &Denial) -> Packets {
        Packets {
            direction: denial.direction,
            source: denial.source,
            destination: denial.destination,
            protocol: denial.protocol,
            port: denial.destination_port,
            icmp_type: denial.icmp_type,
        }
    }

    /// Who may have sent them, the likelier first: packets that open a connection come from the client, and of one that was cut
    /// some are answers.
    pub(super) fn roles(&self, source_port: Option<u16>) -> [Role; 2] {
        let is_to_client = |(from, to)| from < FIRST_OF_CLIENTS && to >= FIRST_OF_CLIENTS;
        let is_answer =
            source_port.zip(self.port).is_some_and(is_to_client) || self.asked() != self.icmp_type;
        if is_answer { [Role::Server, Role::Client] } else { [Role::Client, Role::Server] }
    }

    /// Whether their sender can have this role: an echo request is never an answer.
    pub(super) fn fit(&self, role: Role) -> bool {
        role == Role::Client || !matches!((self.protocol, self.icmp_type), (1, Some(8)) | (58, Some(128)))
    }

    /// The type of an echo request if they are echo replies, else their own.
    fn asked(&self) -> Option<u8> {
        self.icmp_type.map(|kind| match (self.protocol, kind) {
            (1, 0) => 8,
            (58, 129) => 128,
            (_, kind) => kind,
        })
    }

    /// The connection that they are a part of if their sender has this role, and the client's port.
    pub(super) fn connection(&self, role: Role, source_port: Option<u16>) -> (Connection, Option<u16>) {
        let Packets { direction, source, destination, protocol, port, icmp_type } = *self;
        let opens = Connection { direction, client: source, server: destination, protocol, port, icmp_type };
        match role {
            Role::Client => (opens, source_port),
            Role::Server => {
                let icmp_type = self.asked();
                (
                    Connection { client: destination, server: source, port: source_port, icmp_type, ..opens },
                    port,
                )
            }
        }
    }

    /// Both connections that they may be a part of, the likelier first.
    pub(super) fn connections(&self, source_port: Option<u16>) -> [(Connection, Option<u16>); 2] {
        self.roles(source_port).map(|role| self.connection(role, source_port))
    }
}

impl Connection {
    pub(super) fn flow(&self, client_port: Option<u16>) -> Flow {
        let Connection { client, server, protocol, port, icmp_type, .. } = *self;
        // Nobody has noted the message's code.
        let port = icmp_type.map(|kind| u16::from(kind) << 8).or(port).unwrap_or_default();
        Flow { client, server, protocol, port, client_port: client_port.unwrap_or(DEFAULT_CLIENT_PORT) }
    }
}
