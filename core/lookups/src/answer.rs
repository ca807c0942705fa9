//! Extracts the addresses from a DNS answer (RFC 1035, section 4.1).

use std::net::IpAddr;
use std::sync::Arc;

use hickory_proto::op::Query;
use hickory_proto::rr::{DNSClass, Name, RData, Record};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder};
use tartan_model::DomainName;

const HEADER_LENGTH: usize = 12;
/// Maximum number of CNAME records that are followed.
const MAX_ALIASES: usize = 16;
/// Longer TTLs are cut to one day.
const MAX_TTL_SECONDS: u32 = 86_400;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Answer {
    /// The name in the question, followed by the targets of its CNAME records.
    pub(crate) names: Arc<[DomainName]>,
    /// The addresses of the last name, each with its TTL in seconds.
    pub(crate) addresses: Vec<(IpAddr, u32)>,
}

impl Answer {
    /// Returns `None` unless the message is a successful answer with addresses. Other sections than the answer are not read.
    pub(crate) fn parse(message: &[u8]) -> Option<Answer> {
        let mut decoder = BinDecoder::new(message);
        let header = *message.first_chunk::<HEADER_LENGTH>()?;
        let [_, _, flags, code, 0, 1, high, low, ..] = header else { return None };
        // The response bit with the opcode QUERY, and the code NOERROR.
        if flags & 0xf8 != 0x80 || code & 0x0f != 0 {
            return None;
        }
        decoder.read_slice(HEADER_LENGTH).ok()?;
        let question = Query::read(&mut decoder).ok()?;
        // Clients also use the complete records of a truncated answer.
        let records = (0..u16::from_be_bytes([high, low])).map_while(|_| Record::read(&mut decoder).ok());
        let records: Vec<Record> = records.filter(|record| record.dns_class == DNSClass::IN).collect();
        let (mut name, mut names) = (question.name(), vec![domain_name(question.name())?]);
        for _ in 0..MAX_ALIASES {
            let target = records.iter().find_map(|record| match &record.data {
                RData::CNAME(target) if record.name == *name => Some(&target.0),
                _ => None,
            });
            let Some(target) = target else { break };
            names.extend(domain_name(target));
            name = target;
        }
        let address = |record: &Record| {
            let address = match &record.data {
                RData::A(address) => IpAddr::V4(address.0),
                RData::AAAA(address) => IpAddr::V6(address.0),
                _ => return None,
            };
            (record.name == *name).then_some((address, record.ttl.min(MAX_TTL_SECONDS)))
        };
        let addresses: Vec<(IpAddr, u32)> = records.iter().filter_map(address).collect();
        (!addresses.is_empty()).then(|| Answer { names: names.into(), addresses })
    }
}

/// Returns `None` for a name that no rule can have. A dot within a label must not pass for a separator.
fn domain_name(name: &Name) -> Option<DomainName> {
    let labels = name.iter().map(|label| str::from_utf8(label).ok().filter(|label| !label.contains('.')));
    labels.collect::<Option<Vec<&str>>>()?.join(".").parse().ok()
}
