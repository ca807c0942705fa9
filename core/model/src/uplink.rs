//! The uplink, which is the interface that leads to other nodes: its properties, and the ways to select it in the
//! configuration.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::name::shorten;
use crate::{AddressError, Cidr, IfName, InterfaceAddress, Mtu};

/// The interface that carries traffic between nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Uplink {
    pub name: IfName,
    pub mtu: Mtu,
    /// The node's best address of each family on this interface.
    pub addresses: Vec<InterfaceAddress>,
    /// The addresses that other nodes must use instead of `addresses`, at most one per family.
    pub public_addresses: Vec<IpAddr>,
    /// True if the interface uses strict reverse path filtering (ip-sysctl: rp_filter), or did so before Tartan changed the
    /// setting. It then drops IPv4 packets whose replies would leave through another interface.
    pub is_strict: bool,
    /// The interface that a new node would choose instead. The current uplink stays in use as long as it works.
    #[serde(skip)]
    pub preferred: Option<IfName>,
    /// True if the interface was chosen because of a default route, and is not named in the configuration.
    pub by_default_route: bool,
}

/// An additional interface of the node that leads to BGP routers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouterLink {
    pub name: IfName,
    /// The node's addresses on this interface, at most one per family.
    pub addresses: Vec<InterfaceAddress>,
}

/// How the uplink is chosen. An interface whose name is reserved for Tartan is never chosen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UplinkChoice {
    /// The interface of the default route with the lowest metric. IPv4 is preferred to IPv6.
    DefaultRoute,
    /// The interface that has this address from the Kubernetes Node object. Falls back to [`UplinkChoice::DefaultRoute`] if no
    /// interface has the address, or if the node already uses another uplink.
    OfNode(IpAddr),
    /// The interface with this name.
    Named(IfName),
    /// The first interface that has an address and whose name matches the pattern. Names are ordered by length, then
    /// alphabetically.
    Like(IfPattern),
    /// The first interface that has an address in this range, in the same order as for `Like`. That address becomes the node's
    /// address of its family.
    Holding(Cidr),
    /// The interface through which the kernel would route packets to this address.
    Reaching(IpAddr),
}

/// The reason why no interface qualifies as the uplink.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum NoUplink {
    /// The node's interfaces have not been read yet.
    #[error("the node's interfaces have not been read yet")]
    Unseen,
    /// No default route uses an interface that could be the uplink.
    #[error("no default route uses an interface that is up; add one, or name the interface: interface = …")]
    DefaultRoute,
    /// No interface has the configured name.
    #[error("there is no interface {0}; bring it up or name another one: interface = …")]
    Absent(IfName),
    /// The configured interface is down.
    #[error("interface {0} is down; bring it up or name another one: interface = …")]
    Down(IfName),
    /// The configured name is reserved for Tartan's own interfaces.
    #[error("interface {0} has a name that is reserved for Tartan; name another one: interface = …")]
    Ours(IfName),
    /// The interface has no usable address.
    #[error(
        "interface {0} has no address that other nodes can reach; add one or name another: interface = …"
    )]
    NoAddress(IfName),
    /// The interface does not have the configured address.
    #[error(
        "interface {link} does not have the address {address}; add it or change the setting: address = …"
    )]
    OtherAddress {
        link: IfName,
        /// The configured address.
        address: IpAddr,
    },
    /// No interface name matches the pattern.
    #[error("no interface that is up and has an address matches {0}; change the pattern: interface = …")]
    Unlike(IfPattern),
    /// No interface has an address in the range.
    #[error("no interface that is up has an address in {0}; change the range: interface = …")]
    NotIn(Cidr),
    /// There is no route to the `can-reach` address.
    #[error("the kernel has no route to {0}; use another address: interface = can-reach=…")]
    Unreachable(IpAddr),
    /// The `can-reach` address belongs to this node.
    #[error("{0} is this node's own address; use a remote address: interface = can-reach=…")]
    Own(IpAddr),
}

/// A shell-style pattern for interface names (glob(7)): `*`, `?`, `[abc]`, `[a-c]`, `[!abc]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IfPattern {
    text: String,
    parts: Vec<Part>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    Any,
    One,
    Of { these: bool, ranges: Vec<(u8, u8)> },
    Just(u8),
}

/// The reason why an interface name pattern is invalid.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum PatternError {
    /// The pattern is longer than 64 bytes, which is more than is needed to match names of at most 15 bytes.
    #[error("the pattern {0}… is longer than 64 bytes")]
    Long(String),
    /// A character set in brackets is empty or not closed.
    #[error("the pattern {0} has a [ without its ]; write it as in en[op]*")]
    Open(String),
    /// The pattern contains a byte that is invalid in interface names.
    #[error("the pattern {0} has a character that is invalid in interface names")]
    Character(String),
}

/// The reason why a value of the `interface` setting is invalid.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ChoiceError {
    /// The interface name is invalid.
    #[error(transparent)]
    Name(#[from] crate::NameError),
    /// The pattern is invalid.
    #[error(transparent)]
    Pattern(#[from] PatternError),
    /// The address range is invalid.
    #[error(transparent)]
    Range(#[from] AddressError),
    /// The value after `can-reach=` is not an IP address.
    #[error("{0} is not an IP address; write it as in can-reach=192.0.2.1")]
    Address(String),
}

impl IfPattern {
    const MAX: usize = 64;

    /// Returns true if the name matches the pattern.
    pub fn fits(&self, name: &IfName) -> bool {
        fits(&self.parts, name.as_str().as_bytes())
    }

    /// Returns true if the text contains a wildcard character, so that it must be parsed as a pattern.
    fn is_one(text: &str) -> bool {
        text.contains(['*', '?', '['])
    }
}

/// Returns true if `name` matches the pattern. Backtracking to the last `*` is enough, because it can match anything that an
/// earlier `*` could.
fn fits(parts: &[Part], name: &[u8]) -> bool {
    let (mut at, mut byte) = (0, 0);
    let mut again = None;
    while byte < name.len() {
        match (parts.get(at), name.get(byte)) {
            (Some(Part::Any), _) => {
                again = Some((at, byte));
                at += 1;
            }
            (Some(part), Some(found)) if part.is(*found) => (at, byte) = (at + 1, byte + 1),
            _ => {
                let Some((star, from)) = again else { return false };
                again = Some((star, from + 1));
                (at, byte) = (star + 1, from + 1);
            }
        }
    }
    parts.iter().skip(at).all(|part| *part == Part::Any)
}

impl Part {
    fn is(&self, byte: u8) -> bool {
        match self {
            Part::Any | Part::One => true,
            Part::Just(wanted) => *wanted == byte,
            Part::Of { these, ranges } => {
                ranges.iter().any(|(from, to)| (*from..=*to).contains(&byte)) == *these
            }
        }
    }
}

impl FromStr for IfPattern {
    type Err = PatternError;
    fn from_str(text: &str) -> Result<Self, PatternError> {
        let shown = || shorten(text).escape_debug().to_string();
        if text.len() > Self::MAX {
            return Err(PatternError::Long(shown()));
        }
        if !text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/') {
            return Err(PatternError::Character(shown()));
        }
        let mut bytes = text.bytes();
        let mut parts = Vec::new();
        while let Some(byte) = bytes.next() {
            parts.push(match byte {
                b'*' => Part::Any,
                b'?' => Part::One,
                b'[' => set(&mut bytes).ok_or_else(|| PatternError::Open(shown()))?,
                other => Part::Just(other),
            });
        }
        Ok(IfPattern { text: text.into(), parts })
    }
}

/// Parses a character set up to the closing `]`. A `]` directly after the `[` is a member of the set.
fn set(bytes: &mut std::str::Bytes<'_>) -> Option<Part> {
    let mut inside = Vec::new();
    loop {
        match bytes.next()? {
            b']' if !inside.is_empty() && inside != *b"!" => break,
            byte => inside.push(byte),
        }
    }
    let (these, inside) = match inside.split_first() {
        Some((b'!', rest)) => (false, rest),
        _ => (true, inside.as_slice()),
    };
    let mut ranges = Vec::new();
    let mut rest = inside;
    while let Some((first, behind)) = rest.split_first() {
        (ranges, rest) = match behind {
            [b'-', last, behind @ ..] => ([ranges, vec![(*first, *last)]].concat(), behind),
            _ => ([ranges, vec![(*first, *first)]].concat(), behind),
        };
    }
    Some(Part::Of { these, ranges })
}

impl fmt::Display for IfPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.text)
    }
}

impl FromStr for UplinkChoice {
    type Err = ChoiceError;
    fn from_str(text: &str) -> Result<Self, ChoiceError> {
        if let Some(address) = text.strip_prefix("can-reach=") {
            let wrong = |_| ChoiceError::Address(shorten(address).escape_debug().to_string());
            return address.parse().map(UplinkChoice::Reaching).map_err(wrong);
        }
        Ok(if text.contains('/') {
            UplinkChoice::Holding(text.parse()?)
        } else if IfPattern::is_one(text) {
            UplinkChoice::Like(text.parse()?)
        } else {
            UplinkChoice::Named(text.parse()?)
        })
    }
}
