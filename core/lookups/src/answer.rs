//! Extracts the addresses from a DNS answer (RFC 1035, section 4.1).

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use hickory_proto::op::Query;
use hickory_proto::rr::{DNSClass, Name, RData, Record};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder};
use tartan_model::DomainName;

const HEADER_LENGTH: usize = 12;
/// Maximum number of CNAME records that are followed.
pub(crate) const MAX_ALIASES: usize = 16;
/// Maximum number of targets of SRV and MX records whose addresses are read from one message.
const MAX_TARGETS: usize = 256;
/// Longer TTLs are cut to one day.
const MAX_TTL_SECONDS: u32 = 86_400;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Answer {
    /// The name in the question, followed by the targets of its CNAME records.
    pub(crate) names: Arc<[DomainName]>,
    /// The addresses of the last name, each with its TTL in seconds.
    pub(crate) addresses: Vec<(IpAddr, u32)>,
    /// The TTL of the CNAME record that leads to each name but the first.
    pub(crate) alias_ttls: Vec<u32>,
}

impl Answer {
    /// Returns the answer to the question, and one for each server that its SRV and MX records name. Clients take the
    /// addresses of those servers from the additional section (RFC 2782). Returns `None` unless the query has succeeded.
    pub(crate) fn parse(message: &[u8]) -> Option<Vec<Answer>> {
        let mut decoder = BinDecoder::new(message);
        let header = *message.first_chunk::<HEADER_LENGTH>()?;
        let [_, _, flags, code, 0, 1, a, b, c, d, e, f] = header else { return None };
        let [answers, authorities, additionals] = [[a, b], [c, d], [e, f]].map(u16::from_be_bytes);
        // The response bit with the opcode QUERY, and the code NOERROR.
        if flags & 0xf8 != 0x80 || code & 0x0f != 0 {
            return None;
        }
        decoder.read_slice(HEADER_LENGTH).ok()?;
        let question = Query::read(&mut decoder).ok()?;
        let (records, is_complete) = read_section(&mut decoder, answers);
        let mut all = vec![Answer::of(question.name(), &records)?];
        let mut targets = BTreeSet::new();
        for record in &records {
            match &record.data {
                RData::SRV(service) => targets.insert(&service.target),
                RData::MX(mail) => targets.insert(&mail.exchange),
                _ => false,
            };
        }
        if !targets.is_empty() && is_complete && read_section(&mut decoder, authorities).1 {
            let (additional, _) = read_section(&mut decoder, additionals);
            all.extend(
                targets.into_iter().take(MAX_TARGETS).filter_map(|target| Answer::of(target, &additional)),
            );
        }
        Some(all)
    }

    /// Follows the CNAME records from a name to its addresses, which may be missing.
    fn of<'a>(mut name: &'a Name, records: &'a [Record]) -> Option<Answer> {
        let mut names = vec![domain_name(name)?];
        let mut alias_ttls = Vec::new();
        for _ in 0..MAX_ALIASES {
            let alias = records.iter().find_map(|record| match &record.data {
                RData::CNAME(target) if record.name == *name => Some((&target.0, record.ttl)),
                _ => None,
            });
            let Some((target, ttl)) = alias else { break };
            if let Some(target) = domain_name(target) {
                names.push(target);
                alias_ttls.push(ttl.min(MAX_TTL_SECONDS));
            }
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
        Some(Answer { names: names.into(), addresses, alias_ttls })
    }
}

/// Reads the records of a section, and returns true if it is complete. Clients also use the records of a truncated answer.
fn read_section(decoder: &mut BinDecoder<'_>, count: u16) -> (Vec<Record>, bool) {
    let mut records: Vec<Record> = (0..count).map_while(|_| Record::read(decoder).ok()).collect();
    let is_complete = records.len() == usize::from(count);
    records.retain(|record| record.dns_class == DNSClass::IN);
    (records, is_complete)
}

/// Returns `None` for a name that no rule can have. A dot within a label must not pass for a separator.
fn domain_name(name: &Name) -> Option<DomainName> {
    let labels = name.iter().map(|label| str::from_utf8(label).ok().filter(|label| !label.contains('.')));
    labels.collect::<Option<Vec<&str>>>()?.join(".").parse().ok()
}
