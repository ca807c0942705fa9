//! Value types in Calico's objects: AS numbers, communities, restart times, peer addresses and selectors.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use tartan_selector::{Labels, Selector, SelectorError};
use thiserror::Error;

use crate::label::shorten;
use crate::written::NumberOrText;

/// BGP's TCP port.
const PORT: u16 = 179;
/// Maximum graceful restart time in seconds. BGP encodes it in 12 bits (RFC 4724, section 3).
const MAX_RESTART_TIME: u32 = 4095;

/// The reason why a value in a Calico object is invalid.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ValueError {
    #[error("{0:?} is not an AS number: write 1 to 4294967295, or two numbers in quotes as in \"1.10\"")]
    AsNumber(String),
    #[error("{0:?} is not a community: write aa:nn with numbers up to 65535, or aa:nn:mm")]
    Community(String),
    #[error("{0:?} is not a restart time: write 0 to 4095 seconds, as in 120s or 2m0s")]
    RestartTime(String),
    #[error("{0:?} is not an address: write it as in 192.0.2.1 or fd00::1")]
    Address(String),
    #[error("port {0} is not supported: nodes connect to port 179 of their peers")]
    Port(u16),
    #[error("{0:?} is not a protocol: write TCP, UDP, SCTP, ICMP, ICMPv6, UDPLite or a number from 1 to 255")]
    Protocol(String),
    #[error("protocol {0:?} has no ports: write TCP, UDP or SCTP")]
    WithoutPorts(String),
    #[error("{0:?} is not a port: write 0 to 65535, a range as in 8000:8080, or a name")]
    Ports(String),
}

/// An autonomous system number. It may be written as a number, a quoted number, or in dotted notation such as `"1.10"`
/// (RFC 5396).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "NumberOrText", into = "u32")]
pub struct AsNumber(NonZeroU32);

impl AsNumber {
    /// Returns the number, which is never 0.
    pub const fn get(self) -> u32 {
        self.0.get()
    }
}

impl From<AsNumber> for u32 {
    fn from(number: AsNumber) -> u32 {
        number.get()
    }
}

impl TryFrom<NumberOrText> for AsNumber {
    type Error = ValueError;
    fn try_from(written: NumberOrText) -> Result<Self, ValueError> {
        let text = written.into_text();
        let number = match text.split_once('.') {
            None => text.parse().ok(),
            Some((high, low)) => {
                let parts = high.parse::<u16>().ok().zip(low.parse::<u16>().ok());
                parts.map(|(high, low)| (u32::from(high) << 16) | u32::from(low))
            }
        };
        number.and_then(NonZeroU32::new).map(AsNumber).ok_or_else(|| ValueError::AsNumber(shorten(&text)))
    }
}

/// A BGP community, which tags routes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum CommunityValue {
    /// A standard community (RFC 1997).
    Plain(u16, u16),
    /// A large community (RFC 8092).
    Large(u32, u32, u32),
}

impl FromStr for CommunityValue {
    type Err = ValueError;
    fn from_str(text: &str) -> Result<Self, ValueError> {
        let numbers: Option<Vec<u32>> = text.split(':').map(|part| part.parse().ok()).collect();
        let plain = |a: u32, b: u32| Some(CommunityValue::Plain(a.try_into().ok()?, b.try_into().ok()?));
        let value = match numbers.as_deref() {
            Some(&[a, b]) => plain(a, b),
            Some(&[a, b, c]) => Some(CommunityValue::Large(a, b, c)),
            _ => None,
        };
        value.ok_or_else(|| ValueError::Community(shorten(text)))
    }
}

impl TryFrom<String> for CommunityValue {
    type Error = ValueError;
    fn try_from(text: String) -> Result<Self, ValueError> {
        text.parse()
    }
}

impl From<CommunityValue> for String {
    fn from(value: CommunityValue) -> String {
        match value {
            CommunityValue::Plain(a, b) => format!("{a}:{b}"),
            CommunityValue::Large(a, b, c) => format!("{a}:{b}:{c}"),
        }
    }
}

/// The graceful restart time: how long a peer keeps the routes of a restarting BGP speaker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(into = "String")]
pub struct RestartTime(u16);

impl RestartTime {
    /// Returns the time in seconds, at most 4095.
    pub const fn seconds(self) -> u16 {
        self.0
    }
}

impl FromStr for RestartTime {
    type Err = ValueError;

    /// Parses a Go duration such as `2m0s`. Only whole hours, minutes and seconds are accepted.
    fn from_str(text: &str) -> Result<Self, ValueError> {
        let wrong = || ValueError::RestartTime(shorten(text));
        let (mut total, mut rest) = (0_u32, text);
        while !rest.is_empty() {
            let digits = rest.find(|c: char| !c.is_ascii_digit()).ok_or_else(wrong)?;
            let (number, suffix) = rest.split_at(digits);
            let (unit, left) = suffix.split_at_checked(1).ok_or_else(wrong)?;
            let factor = match unit {
                "h" => 3600,
                "m" => 60,
                "s" => 1,
                _ => return Err(wrong()),
            };
            let seconds = number.parse::<u32>().ok().and_then(|number| number.checked_mul(factor));
            total = seconds.and_then(|seconds| total.checked_add(seconds)).ok_or_else(wrong)?;
            rest = left;
        }
        let fits = u16::try_from(total).ok().filter(|_| total <= MAX_RESTART_TIME);
        fits.map(RestartTime).ok_or_else(wrong)
    }
}

impl From<RestartTime> for String {
    fn from(time: RestartTime) -> String {
        format!("{}s", time.0)
    }
}

/// The address of a BGP peer. It may be written with port 179, but with no other port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct PeerAddress(pub IpAddr);

impl FromStr for PeerAddress {
    type Err = ValueError;
    fn from_str(text: &str) -> Result<Self, ValueError> {
        if let Ok(address) = text.parse() {
            return Ok(PeerAddress(address));
        }
        match text.parse::<SocketAddr>() {
            Ok(place) if place.port() == PORT => Ok(PeerAddress(place.ip())),
            Ok(place) => Err(ValueError::Port(place.port())),
            Err(_) => Err(ValueError::Address(shorten(text))),
        }
    }
}

/// Selects nodes, namespaces or endpoints by their labels.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(into = "String")]
pub struct ObjectSelector {
    /// The original text. It is kept because the canonical form could exceed the parser's length limit.
    text: Box<str>,
    selector: Selector,
}

impl ObjectSelector {
    /// Returns true if the selector matches these labels.
    pub fn matches(&self, labels: &impl Labels) -> bool {
        self.selector.matches(labels)
    }

    /// Returns the selector's original text.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the parsed selector.
    pub fn selector(&self) -> &Selector {
        &self.selector
    }

    /// Returns true if the selector contains `global()`, which is only valid in a rule's `namespaceSelector`.
    pub(crate) fn uses_global(&self) -> bool {
        fn contains_global(selector: &Selector) -> bool {
            match selector {
                Selector::Global => true,
                Selector::Not(inner) => contains_global(inner),
                Selector::And(parts) | Selector::Or(parts) => parts.iter().any(contains_global),
                _ => false,
            }
        }
        contains_global(&self.selector)
    }
}

impl FromStr for ObjectSelector {
    type Err = SelectorError;
    fn from_str(text: &str) -> Result<Self, SelectorError> {
        Ok(ObjectSelector { text: text.into(), selector: text.parse()? })
    }
}

impl From<ObjectSelector> for String {
    fn from(selector: ObjectSelector) -> String {
        selector.text.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_numbers_are_written_in_three_ways() {
        let read = |json: &str| serde_json::from_str::<AsNumber>(json).ok().map(AsNumber::get);
        assert_eq!(["64512", "\"64512\"", "\"1.10\""].map(read), [Some(64512), Some(64512), Some(65546)]);
        for wrong in ["0", "-1", "4294967296", "\"1.65536\"", "\"a\"", "\"\"", "\"1.2.3\""] {
            assert_eq!(read(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn communities_have_two_numbers_or_three() {
        for text in ["64512:120", "65535:65281", "4200000000:1:2"] {
            assert_eq!(String::from(text.parse::<CommunityValue>().unwrap()), text);
        }
        for wrong in ["", "1", "65536:1", "1:2:3:4", "a:b", "1:"] {
            assert!(wrong.parse::<CommunityValue>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn restart_times_are_go_durations() {
        let seconds = |text: &str| text.parse().ok().map(RestartTime::seconds);
        assert_eq!(["0s", "120s", "2m0s", "1h5m"].map(seconds), [Some(0), Some(120), Some(120), Some(3900)]);
        for wrong in ["120", "1.5s", "100ms", "2h", "s", "1d", "99999999999s", "1ä"] {
            assert_eq!(seconds(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn peer_addresses_accept_only_port_179() {
        let address =
            |text: &str| text.parse::<PeerAddress>().map(|PeerAddress(address)| address.to_string());
        assert_eq!(address("192.0.2.1:179").unwrap(), "192.0.2.1");
        assert_eq!(address("[fd00::1]:179").unwrap(), "fd00::1");
        assert_eq!(address("fd00::1").unwrap(), "fd00::1");
        assert_eq!(address("192.0.2.1:178"), Err(ValueError::Port(178)));
        assert!(address("router").is_err());
    }
}
