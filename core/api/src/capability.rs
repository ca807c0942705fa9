//! The arguments that container runtimes pass for the CNI capabilities `portMappings` and `bandwidth`
//! (https://www.cni.dev/docs/conventions/).
//!
//! Go's JSON parser ignores the case of keys, and some runtimes capitalize them, so both spellings are accepted.

use std::net::IpAddr;

use serde::Deserialize;
use tartan_model::{Bandwidth, HostPort, MAX_HOST_PORTS, Port, Protocol, RateLimit};
use thiserror::Error;

/// A host port that is forwarded to the container.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PortMapping {
    #[serde(alias = "HostPort")]
    pub host_port: i64,
    #[serde(alias = "ContainerPort")]
    pub container_port: i64,
    /// The protocol name, case-insensitive. Empty means TCP.
    #[serde(default, alias = "Protocol")]
    pub protocol: String,
    /// The host address to publish on. Empty means all addresses.
    #[serde(default, rename = "hostIP", alias = "HostIP")]
    pub host_ip: String,
}

/// Bandwidth limits of a container. Rates are in bits per second, and bursts in bits. 0 means not set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BandwidthEntry {
    /// The rate limit for traffic to the container.
    #[serde(default, alias = "IngressRate")]
    pub ingress_rate: u64,
    #[serde(default, alias = "IngressBurst")]
    pub ingress_burst: u64,
    /// The rate limit for traffic from the container.
    #[serde(default, alias = "EgressRate")]
    pub egress_rate: u64,
    #[serde(default, alias = "EgressBurst")]
    pub egress_burst: u64,
}

/// An invalid `portMappings` argument.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum PortMappingError {
    #[error("runtimeConfig.portMappings has {0} ports, at most {MAX_HOST_PORTS} are allowed")]
    Count(usize),
    #[error("runtimeConfig.portMappings: {key} is {port}; ports are 1 to 65535")]
    Port {
        /// The offending key: `hostPort` or `containerPort`.
        key: &'static str,
        port: i64,
    },
    #[error("runtimeConfig.portMappings: protocol {0:?} is not supported; use tcp, udp or sctp")]
    Protocol(String),
    #[error("runtimeConfig.portMappings: hostIP {0:?} is not an IP address")]
    Address(String),
    /// Two mappings match the same packets.
    #[error("runtimeConfig.portMappings: {0} is listed twice; remove one")]
    Duplicate(HostPort),
}

/// Converts a runtime's port mappings to a sorted list of host ports.
///
/// # Errors
/// Fails if a mapping is invalid, if two mappings conflict, or if there are too many.
pub fn host_ports(mappings: &[PortMapping]) -> Result<Vec<HostPort>, PortMappingError> {
    if mappings.len() > MAX_HOST_PORTS {
        return Err(PortMappingError::Count(mappings.len()));
    }
    let mut ports: Vec<HostPort> = mappings.iter().map(PortMapping::parse).collect::<Result<_, _>>()?;
    ports.sort_unstable();
    // A runtime may pass the same mapping twice.
    ports.dedup();
    for group in ports.chunk_by(|a, b| (a.protocol, a.port) == (b.protocol, b.port)) {
        for (at, port) in group.iter().enumerate() {
            if let Some(other) = group.iter().skip(at + 1).find(|other| other.overlaps(port)) {
                return Err(PortMappingError::Duplicate(*other));
            }
        }
    }
    Ok(ports)
}

impl PortMapping {
    fn parse(&self) -> Result<HostPort, PortMappingError> {
        let port = |key, port: i64| {
            let number = u16::try_from(port).ok().and_then(Port::new);
            number.ok_or(PortMappingError::Port { key, port })
        };
        let shorten = |text: &str| text.chars().take(64).collect::<String>();
        let protocol = match self.protocol.to_ascii_lowercase().as_str() {
            "" => Some(Protocol::Tcp),
            word => Protocol::ALL.into_iter().find(|protocol| protocol.to_string() == word),
        };
        let address = match self.host_ip.as_str() {
            "" => None,
            text => {
                let address: Option<IpAddr> = text.parse().ok();
                Some(address.ok_or_else(|| PortMappingError::Address(shorten(text)))?)
            }
        };
        Ok(HostPort {
            protocol: protocol.ok_or_else(|| PortMappingError::Protocol(shorten(&self.protocol)))?,
            address,
            port: port("hostPort", self.host_port)?,
            to: port("containerPort", self.container_port)?,
        })
    }
}

impl BandwidthEntry {
    /// Returns the ingress and egress rate limits.
    pub fn limits(&self) -> Bandwidth {
        // Runtimes pass `u32::MAX` as the burst if the user has not set one.
        let burst = |bits: u64| Some(bits).filter(|bits| (1..u64::from(u32::MAX)).contains(bits));
        let limit = |rate: u64, bits| (rate > 0).then(|| RateLimit { rate, burst: burst(bits) });
        Bandwidth {
            ingress: limit(self.ingress_rate, self.ingress_burst),
            egress: limit(self.egress_rate, self.egress_burst),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ports(text: &str) -> Result<Vec<String>, PortMappingError> {
        let mappings: Vec<PortMapping> = serde_json::from_str(text).unwrap();
        let text = |port: HostPort| format!("{port} -> {}", port.to);
        host_ports(&mappings).map(|ports| ports.into_iter().map(text).collect())
    }

    #[test]
    fn port_mappings_accept_both_key_spellings() {
        let read = ports(
            r#"[{"HostPort": 8080, "ContainerPort": 80, "Protocol": "tcp", "HostIP": ""},
                {"hostPort": 8080, "containerPort": 80, "protocol": "TCP"},
                {"hostPort": 53, "containerPort": 5353, "protocol": "udp", "hostIP": "127.0.0.1"},
                {"hostPort": 53, "containerPort": 5354, "protocol": "udp", "hostIP": "::"}]"#,
        );
        let expected = ["port 8080/tcp -> 80", "127.0.0.1 port 53/udp -> 5353", ":: port 53/udp -> 5354"];
        assert_eq!(read.unwrap(), expected);
    }

    #[test]
    fn invalid_port_mappings_are_rejected() {
        for (text, error) in [
            (r#"[{"hostPort": 0, "containerPort": 80}]"#, "hostPort is 0"),
            (r#"[{"hostPort": 80, "containerPort": 65536}]"#, "containerPort is 65536"),
            (r#"[{"hostPort": 80, "containerPort": 80, "protocol": "icmp"}]"#, "\"icmp\" is not supported"),
            (r#"[{"hostPort": 80, "containerPort": 80, "hostIP": "n1"}]"#, "\"n1\" is not an IP address"),
            (
                r#"[{"hostPort": 80, "containerPort": 80}, {"hostPort": 80, "containerPort": 81, "hostIP": "10.0.0.1"}]"#,
                "port 80/tcp is listed twice",
            ),
        ] {
            let refused = ports(text).unwrap_err().to_string();
            assert!(refused.contains(error), "{refused}");
        }
        let many: Vec<String> = (0..=MAX_HOST_PORTS)
            .map(|port| format!(r#"{{"hostPort": {}, "containerPort": 80}}"#, port + 1))
            .collect();
        assert_eq!(ports(&format!("[{}]", many.join(","))), Err(PortMappingError::Count(MAX_HOST_PORTS + 1)));
        assert_eq!(ports(&format!("[{}]", many[1..].join(","))).unwrap().len(), MAX_HOST_PORTS);
    }

    #[test]
    fn maximum_burst_means_unset() {
        let text =
            r#"{"IngressRate": 10000000, "IngressBurst": 4294967295, "EgressRate": 0, "EgressBurst": 0}"#;
        let limits = serde_json::from_str::<BandwidthEntry>(text).unwrap().limits();
        assert_eq!(limits.ingress, Some(RateLimit { rate: 10_000_000, burst: None }));
        assert_eq!(limits.egress, None);
        let chosen = BandwidthEntry { egress_rate: 8, egress_burst: 16, ..BandwidthEntry::default() };
        assert_eq!(chosen.limits().egress, Some(RateLimit { rate: 8, burst: Some(16) }));
    }
}
