//! Infers which connection a packet from the kernel's log belongs to.

use std::net::IpAddr;

use tartan_dataplane::Denial;
use tartan_model::Direction;
use tartan_policy::explain::{DEFAULT_CLIENT_PORT, Flow};

/// The lowest port that Linux assigns to clients by default (`ip_local_port_range`).
const FIRST_EPHEMERAL_PORT: u16 = 32_768;

/// The fields by which logged packets are grouped. The source port is not among them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PacketKey {
    direction: Direction,
    pub(super) source: IpAddr,
    destination: IpAddr,
    protocol: u8,
    port: Option<u16>,
    icmp_type: Option<u8>,
}

/// The end of a connection that sent a packet. The kernel's log does not include this information.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Client,
    Server,
}

/// The connection that a logged packet belongs to, without the client's port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Connection {
    pub(super) direction: Direction,
    pub(super) client: IpAddr,
    pub(super) server: IpAddr,
    pub(super) protocol: u8,
    pub(super) port: Option<u16>,
    pub(super) icmp_type: Option<u8>,
}

impl PacketKey {
    pub(super) fn of(denial: &Denial) -> PacketKey {
        PacketKey {
            direction: denial.direction,
            source: denial.source,
            destination: denial.destination,
            protocol: denial.protocol,
            port: denial.destination_port,
            icmp_type: denial.icmp_type,
        }
    }

    /// Returns both roles that the sender may have, the more likely one first. Most denied packets come from a client
    /// that opens a connection, but after an established connection is cut, the server's replies are denied too.
    pub(super) fn roles(&self, source_port: Option<u16>) -> [Role; 2] {
        let is_to_client = |(from, to)| from < FIRST_EPHEMERAL_PORT && to >= FIRST_EPHEMERAL_PORT;
        let is_reply = source_port.zip(self.port).is_some_and(is_to_client)
            || self.request_icmp_type() != self.icmp_type;
        if is_reply { [Role::Server, Role::Client] } else { [Role::Client, Role::Server] }
    }

    /// Returns true if the sender can have this role. An ICMP echo request never comes from the server.
    pub(super) fn can_have_role(&self, role: Role) -> bool {
        role == Role::Client || !matches!((self.protocol, self.icmp_type), (1, Some(8)) | (58, Some(128)))
    }

    /// Returns the ICMP type, with echo reply mapped to echo request.
    fn request_icmp_type(&self) -> Option<u8> {
        self.icmp_type.map(|kind| match (self.protocol, kind) {
            (1, 0) => 8,
            (58, 129) => 128,
            (_, kind) => kind,
        })
    }

    /// Returns the connection and the client's port, assuming that the sender has this role.
    pub(super) fn connection(&self, role: Role, source_port: Option<u16>) -> (Connection, Option<u16>) {
        let PacketKey { direction, source, destination, protocol, port, icmp_type } = *self;
        let forward =
            Connection { direction, client: source, server: destination, protocol, port, icmp_type };
        match role {
            Role::Client => (forward, source_port),
            Role::Server => {
                let icmp_type = self.request_icmp_type();
                (
                    Connection {
                        client: destination,
                        server: source,
                        port: source_port,
                        icmp_type,
                        ..forward
                    },
                    port,
                )
            }
        }
    }

    /// Returns both connections that the packets may belong to, the more likely one first.
    pub(super) fn connections(&self, source_port: Option<u16>) -> [(Connection, Option<u16>); 2] {
        self.roles(source_port).map(|role| self.connection(role, source_port))
    }
}

impl Connection {
    pub(super) fn flow(&self, client_port: Option<u16>) -> Flow {
        let Connection { client, server, protocol, port, icmp_type, .. } = *self;
        // For ICMP, the port holds the type and the code. The code was not recorded, so use 0.
        let port = icmp_type.map(|kind| u16::from(kind) << 8).or(port).unwrap_or_default();
        Flow { client, server, protocol, port, client_port: client_port.unwrap_or(DEFAULT_CLIENT_PORT) }
    }
}
