//! The elements that repeat the tags of bridged pods in sets of their own (see [`strays::TAG_SETS`]).

use tartan_dataplane::is_receiver_tag;
use tartan_dataplane::nftables::Set;
use tartan_dataplane::policy::rules::strays;
use tartan_dataplane::policy::{Direction, PolicyRow, StageVerdict};

use super::super::elements::RawElement;
use super::elements::binding;
use crate::wire::octets;

/// Returns the elements that a row has in those sets.
pub(super) fn elements(row: &PolicyRow) -> Vec<RawElement> {
    let element = |set: &Set, key: Vec<u8>| RawElement::new(set.name.clone(), key, None);
    match row {
        PolicyRow::Own(row) if is_receiver_tag(row.address) => {
            let mut all = vec![element(&strays::LOCAL_TAGS, octets(row.address))];
            if row.is_isolated {
                all.push(element(&strays::ISOLATED_TAGS, octets(row.address)));
            }
            all
        }
        PolicyRow::AddressBinding(row)
            if row.direction == Direction::Ingress && is_receiver_tag(row.address) =>
        {
            vec![RawElement { set: strays::INGRESS_TAGS.name.clone(), ..binding(row) }]
        }
        PolicyRow::PeerSetEntry(row)
            if row.verdict == StageVerdict::Allow && is_receiver_tag(row.address) =>
        {
            let key = [row.set.0.to_ne_bytes().to_vec(), octets(row.address)].concat();
            vec![element(&strays::ALLOWED_TAGS, key)]
        }
        _ => Vec::new(),
    }
}

/// Returns true if `found` holds exactly the elements of these rows.
pub(super) fn are_complete(rows: &[PolicyRow], mut found: Vec<RawElement>) -> bool {
    let mut expected: Vec<RawElement> = rows.iter().flat_map(elements).collect();
    for list in [&mut expected, &mut found] {
        list.sort_by(|one, other| (&one.set, &one.key).cmp(&(&other.set, &other.key)));
    }
    expected == found
}
