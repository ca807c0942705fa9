//! Reads the addresses that pods have looked up from the policy table. They are not rows.

use tartan_dataplane::lookups::learned::{self, EXPIRED, LearnedAddress};

use super::super::elements::{self, RawElement};
use super::super::socket::{Batch, Nftables};
use super::super::uapi::*;
use super::ID;
use crate::{KernelError, wire};

/// Returns the elements of all sets of learned addresses. A table of an earlier release has none.
pub(super) fn elements(nft: &mut Nftables) -> Result<Vec<RawElement>, KernelError> {
    let mut all = Vec::new();
    for set in learned::sets() {
        let read = |bytes: &[u8]| {
            let key = wire::find(wire::find(bytes, NFTA_SET_ELEM_KEY)?, NFTA_DATA_VALUE)?;
            Some(RawElement::new(set.name.clone(), key.to_vec(), None))
        };
        all.extend(elements::dump(nft, ID, set, read)?.into_iter().filter(|it| decode(it).is_some()));
    }
    Ok(all)
}

/// Empties the sets. That fails if they do not exist.
pub(super) fn clear(nft: &mut Nftables) {
    let mut batch = Batch::default();
    learned::sets().for_each(|set| batch.empty_set(ID, set));
    nft.commit(&batch).ok();
}

/// Returns an element's address, and true if it has expired.
pub(super) fn decode(element: &RawElement) -> Option<(LearnedAddress, bool)> {
    let (set, addresses) = element.key.split_first_chunk()?;
    let (client, server) = addresses.split_at_checked(addresses.len() / 2)?;
    let address = LearnedAddress {
        set: u64::from_ne_bytes(*set),
        client: wire::address(client)?,
        server: wire::address(server)?,
    };
    Some((address, EXPIRED.0.iter().any(|set| set.name == element.set)))
}
