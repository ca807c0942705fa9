//! Parses the key `peers`, the other nodes of a mesh: a list in the configuration file, or `HOST[:PORT],…` as a flag.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use serde::Deserialize;
use tartan_model::Port;

use super::StoreUrl;

/// Maximum number of configured peers. One reachable peer is enough to discover all others.
const MAX_PEERS: usize = 32;
/// Maximum length of a host name (RFC 1035, section 2.3.4).
const MAX_NAME_LENGTH: usize = 253;

/// The host and port at which another node's agent receives gossip.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PeerAddress {
    /// A host name or an IP address.
    pub host: String,
    pub port: Port,
}

impl PeerAddress {
    /// The default gossip port.
    pub const PORT: Port = Port::new(8474).unwrap();

    /// Returns the socket address, or `None` if the host is a name that must be resolved first.
    pub fn address(&self) -> Option<SocketAddr> {
        Some(SocketAddr::new(self.host.parse().ok()?, self.port.get()))
    }
}

impl FromStr for PeerAddress {
    type Err = String;
    fn from_str(text: &str) -> Result<PeerAddress, String> {
        let wrong =
            || format!("{text:?} is not a valid peer; expected HOST or HOST:PORT, as in 192.0.2.1:8474");
        if let Ok(ip) = text.parse::<IpAddr>() {
            return Ok(PeerAddress { host: ip.to_string(), port: PeerAddress::PORT });
        }
        if let Ok(address) = text.parse::<SocketAddr>() {
            let port = Port::new(address.port()).ok_or_else(wrong)?;
            return Ok(PeerAddress { host: address.ip().to_string(), port });
        }
        let (host, port) = match text.split_once(':') {
            Some((host, port)) => (host, port.parse().map_err(|_| wrong())?),
            None => (text, PeerAddress::PORT),
        };
        let is_part = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
        let is_name = !host.is_empty() && host.len() <= MAX_NAME_LENGTH && host.chars().all(is_part);
        is_name.then(|| PeerAddress { host: host.into(), port }).ok_or_else(wrong)
    }
}

impl fmt::Display for PeerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address() {
            Some(address) => address.fmt(f),
            None => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

/// The value of the key `peers`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "OneOrMore")]
pub struct PeerAddresses(Vec<PeerAddress>);

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a list of nodes, such as \"192.0.2.1\"")]
enum OneOrMore {
    One(String),
    More(Vec<String>),
}

impl PeerAddresses {
    fn parse<'a>(texts: impl Iterator<Item = &'a str>) -> Result<PeerAddresses, String> {
        let texts = texts.map(str::trim).filter(|text| !text.is_empty());
        let peers = texts.map(str::parse).collect::<Result<Vec<PeerAddress>, String>>()?;
        if peers.len() > MAX_PEERS {
            return Err(format!(
                "{} peers listed; specify at most {MAX_PEERS}, the others are discovered",
                peers.len()
            ));
        }
        Ok(PeerAddresses(peers))
    }

    /// Fails if peers are configured for a store other than `gossip`.
    pub(super) fn check(&self, store: &StoreUrl) -> Result<(), String> {
        match store {
            StoreUrl::Sqlite(_) | StoreUrl::Etcd(_) | StoreUrl::Kubernetes(_) if !self.0.is_empty() => {
                Err(format!(
                    "store = \"{store}\" does not use the key peers; remove it, or set store to \"gossip\""
                ))
            }
            _ => Ok(()),
        }
    }
}

impl FromStr for PeerAddresses {
    type Err = String;
    fn from_str(text: &str) -> Result<PeerAddresses, String> {
        PeerAddresses::parse(text.split(','))
    }
}

impl TryFrom<OneOrMore> for PeerAddresses {
    type Error = String;
    fn try_from(written: OneOrMore) -> Result<PeerAddresses, String> {
        match written {
            OneOrMore::One(text) => text.parse(),
            OneOrMore::More(texts) => PeerAddresses::parse(texts.iter().map(String::as_str)),
        }
    }
}

impl From<PeerAddresses> for Vec<PeerAddress> {
    fn from(PeerAddresses(peers): PeerAddresses) -> Vec<PeerAddress> {
        peers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_a_name_or_an_address_with_or_without_a_port() {
        for (text, written) in [
            ("192.0.2.1", "192.0.2.1:8474"),
            ("192.0.2.1:9000", "192.0.2.1:9000"),
            ("2001:db8::1", "[2001:db8::1]:8474"),
            ("[2001:db8::1]:9000", "[2001:db8::1]:9000"),
            ("n1", "n1:8474"),
            ("n1.example:9000", "n1.example:9000"),
        ] {
            let peer: PeerAddress = text.parse().unwrap();
            assert_eq!(peer.to_string(), written);
            assert_eq!(peer.to_string().parse(), Ok(peer));
        }
        for wrong in ["", ":1", "n1:", "n1:0", "n1:65536", "a b", "http://n1", "n1/x", "192.0.2.1:0"] {
            assert!(wrong.parse::<PeerAddress>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_flag_and_the_list_give_the_same_peers() {
        #[derive(Deserialize)]
        struct File {
            peers: PeerAddresses,
        }
        let flag: PeerAddresses = "n1, 192.0.2.2:9000".parse().unwrap();
        for text in ["peers = [\"n1\", \"192.0.2.2:9000\"]", "peers = \"n1,192.0.2.2:9000\""] {
            assert_eq!(toml::from_str::<File>(text).unwrap().peers, flag);
        }
        let many = vec!["n1"; MAX_PEERS + 1].join(",");
        assert!(many.parse::<PeerAddresses>().is_err());
        assert!(flag.check(&StoreUrl::Gossip).is_ok());
        let refused = flag.check(&"sqlite:///s.db".parse().unwrap()).unwrap_err();
        assert!(refused.contains("remove it"), "{refused}");
    }
}
