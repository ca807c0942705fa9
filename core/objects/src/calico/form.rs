//! Parses and formats the protocols, ports, address ranges and IP versions in Calico's objects.

use std::net::IpAddr;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};
use tartan_model::{AddressError, Cidr, Family, InterfaceAddress, ProtocolNumber};

use super::ValueError;
use crate::label::shorten;
use crate::policy::Ports;
use crate::written::NumberOrText;

/// The protocols that have a name. All others are written as a number.
const PROTOCOLS: [(&str, u8); 6] =
    [("TCP", 6), ("UDP", 17), ("SCTP", 132), ("ICMP", 1), ("ICMPv6", 58), ("UDPLite", 136)];
/// Maximum length of a port name.
const MAX_NAME: usize = 128;

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(try_from = "NumberOrText", into = "NumberOrText")]
struct Protocol(ProtocolNumber);

impl TryFrom<NumberOrText> for Protocol {
    type Error = ValueError;
    fn try_from(written: NumberOrText) -> Result<Self, ValueError> {
        let text = written.into_text();
        let named = PROTOCOLS.iter().find(|(name, _)| text.eq_ignore_ascii_case(name));
        let number = named.map(|(_, number)| *number).or_else(|| text.parse().ok());
        let number = number.filter(|number| *number != 0);
        let number = number.ok_or_else(|| ValueError::Protocol(shorten(&text)))?;
        Ok(Protocol(ProtocolNumber(number)))
    }
}

impl From<Protocol> for NumberOrText {
    fn from(Protocol(ProtocolNumber(number)): Protocol) -> NumberOrText {
        match PROTOCOLS.iter().find(|(_, known)| *known == number) {
            Some((name, _)) => NumberOrText::Text((*name).into()),
            None => NumberOrText::Number(number.into()),
        }
    }
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "NumberOrText", into = "NumberOrText")]
struct Port(Ports);

impl TryFrom<NumberOrText> for Port {
    type Error = ValueError;

    /// Reads a port, a range as in `8000:8080`, or a name.
    fn try_from(written: NumberOrText) -> Result<Self, ValueError> {
        let text = written.into_text();
        let wrong = || ValueError::Ports(shorten(&text));
        let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        let (first, last) = text.split_once(':').unwrap_or((&text, &text));
        if is_number(first) && is_number(last) {
            let ports = first.parse::<u16>().ok().zip(last.parse::<u16>().ok());
            let (first, last) = ports.filter(|(first, last)| first <= last).ok_or_else(wrong)?;
            return Ok(Port(Ports::Range(first, last)));
        }
        let is_part = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
        let is_name = (1..=MAX_NAME).contains(&text.len()) && text.bytes().all(is_part);
        if is_name && !text.starts_with('-') { Ok(Port(Ports::Named(text))) } else { Err(wrong()) }
    }
}

impl From<Port> for NumberOrText {
    fn from(Port(ports): Port) -> NumberOrText {
        match ports {
            Ports::All => NumberOrText::Text(format!("0:{}", u16::MAX)),
            Ports::Range(first, last) if first == last => NumberOrText::Number(first.into()),
            Ports::Range(first, last) => NumberOrText::Text(format!("{first}:{last}")),
            Ports::Named(name) => NumberOrText::Text(name),
        }
    }
}

/// A CIDR, which may also be written as a single address. Host bits are cleared.
#[derive(Deserialize)]
#[serde(try_from = "String")]
struct Net(Cidr);

impl TryFrom<String> for Net {
    type Error = AddressError;
    fn try_from(text: String) -> Result<Self, AddressError> {
        match text.parse::<IpAddr>() {
            Ok(address) => Ok(Net(Cidr::host(address))),
            Err(_) => Ok(Net(text.parse::<InterfaceAddress>()?.network())),
        }
    }
}

/// Deserializes a list of CIDRs. `null` is an empty list.
pub(crate) fn nets<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Cidr>, D::Error> {
    let nets: Option<Vec<Net>> = Option::deserialize(from)?;
    Ok(nets.unwrap_or_default().into_iter().map(|Net(net)| net).collect())
}

/// Deserializes a required CIDR.
pub(super) fn one_net<'de, D: Deserializer<'de>>(from: D) -> Result<Cidr, D::Error> {
    Net::deserialize(from).map(|Net(net)| net)
}

/// Deserializes an optional CIDR. `null` and the empty string become `None`.
pub(super) fn net<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Cidr>, D::Error> {
    let text: Option<String> = Option::deserialize(from)?;
    let net = text.filter(|text| !text.is_empty()).map(Net::try_from).transpose();
    Ok(net.map_err(D::Error::custom)?.map(|Net(net)| net))
}

/// A serde module for a protocol, written as a name or a number.
pub(super) mod protocol {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::{Protocol, ProtocolNumber};

    pub(crate) fn serialize<S: Serializer>(
        protocol: &Option<ProtocolNumber>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        protocol.map(Protocol).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<ProtocolNumber>, D::Error> {
        let protocol: Option<Protocol> = Option::deserialize(from)?;
        Ok(protocol.map(|Protocol(number)| number))
    }
}

/// A serde module for a list of ports, each written as a number, a range or a name.
pub(super) mod ports {
    use serde::{Deserialize, Deserializer, Serializer};

    use super::{Port, Ports};

    pub(crate) fn serialize<S: Serializer>(ports: &[Ports], to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(ports.iter().cloned().map(Port))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Ports>, D::Error> {
        let ports: Option<Vec<Port>> = Option::deserialize(from)?;
        Ok(ports.unwrap_or_default().into_iter().map(|Port(ports)| ports).collect())
    }
}

/// A serde module for an IP version, written as 4 or 6.
pub(super) mod ip_version {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::Family;

    pub(crate) fn serialize<S: Serializer>(family: &Option<Family>, to: S) -> Result<S::Ok, S::Error> {
        let version = |family: Family| match family {
            Family::Ipv4 => 4_u8,
            Family::Ipv6 => 6,
        };
        family.map(version).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Family>, D::Error> {
        match Option::deserialize(from)? {
            None => Ok(None),
            Some(4_u8) => Ok(Some(Family::Ipv4)),
            Some(6) => Ok(Some(Family::Ipv6)),
            Some(other) => Err(D::Error::custom(format!("{other} is not an IP version: write 4 or 6"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protocols_have_names_or_numbers() {
        let read = |json: &str| {
            let protocol: Protocol = serde_json::from_str(json).ok()?;
            Some((protocol.0.0, serde_json::to_string(&protocol).unwrap()))
        };
        for (json, number, written) in [
            ("\"TCP\"", 6, "\"TCP\""),
            ("\"icmpv6\"", 58, "\"ICMPv6\""),
            ("6", 6, "\"TCP\""),
            ("\"47\"", 47, "47"),
            ("255", 255, "255"),
        ] {
            assert_eq!(read(json), Some((number, written.into())), "{json}");
        }
        for wrong in ["0", "256", "-1", "\"\"", "\"ESP\""] {
            assert_eq!(read(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn ports_are_numbers_ranges_or_names() {
        let read = |json: &str| {
            let port: Port = serde_json::from_str(json).ok()?;
            Some(serde_json::to_string(&port).unwrap())
        };
        let cases = [
            ("80", "80"),
            ("\"80\"", "80"),
            ("\"8000:8080\"", "\"8000:8080\""),
            ("\"80:80\"", "80"),
            ("0", "0"),
            ("\"http\"", "\"http\""),
            ("\"Web_1.x\"", "\"Web_1.x\""),
            ("\"80a\"", "\"80a\""),
        ];
        for (json, written) in cases {
            assert_eq!(read(json).as_deref(), Some(written), "{json}");
        }
        for wrong in ["65536", "-1", "\"80:79\"", "\"80:\"", "\"a:b\"", "\"\"", "\"a b\"", "\"1:65536\""] {
            assert_eq!(read(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn ranges_accept_single_addresses_and_host_bits() {
        let read = |text: &str| Net::try_from(text.to_owned()).map(|Net(net)| net.to_string()).ok();
        let cases = ["10.1.2.3", "10.1.2.3/8", "fd00::1", "fd00::1/64", "0.0.0.0/0"].map(read);
        let expected = ["10.1.2.3/32", "10.0.0.0/8", "fd00::1/128", "fd00::/64", "0.0.0.0/0"];
        assert_eq!(cases, expected.map(|net| Some(net.to_owned())));
        assert!(["", "10.0.0", "10.0.0.0/33", "web"].map(read).iter().all(Option::is_none));
    }
}
