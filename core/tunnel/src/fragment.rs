//! Fragmentation and reassembly of packets that do not fit into one tunnel frame.
//!
//! The fragments of a packet have consecutive frame counters, so the counter of the first fragment identifies the packet.

use std::collections::VecDeque;

use crate::DropReason;

/// Maximum number of incomplete packets in reassembly. Beyond that, the oldest is dropped.
pub const MAX_PARTIAL: usize = 32;
/// Length of the prefix of each fragment, which holds the fragment's index and the number of fragments.
pub(crate) const PREFIX: usize = 2;
/// Maximum length of an IP packet.
const MAX_PACKET: usize = 65_535;

/// Splits a packet into fragments of equal length, except that the last may be shorter. `room` is the maximum payload of a
/// frame. Returns `None` if that needs more than 255 fragments.
pub(crate) fn split(packet: &[u8], room: usize) -> Option<impl Iterator<Item = ([u8; PREFIX], &[u8])>> {
    let least = packet.len().div_ceil(room.checked_sub(PREFIX).filter(|room| *room > 0)?);
    let length = packet.len().div_ceil(least.max(1)).max(1);
    let count = u8::try_from(packet.len().div_ceil(length)).ok()?;
    Some((0..count).zip(packet.chunks(length)).map(move |(number, part)| ([number, count], part)))
}

/// The packets that are still missing fragments.
#[derive(Debug, Default)]
pub(crate) struct Reassembly(VecDeque<Partial>);

#[derive(Debug)]
struct Partial {
    source: u32,
    /// The counter of the first fragment.
    first: u64,
    /// The fragments in order. A missing fragment is empty.
    parts: Vec<Vec<u8>>,
}

impl Reassembly {
    /// Adds a fragment. Returns the reassembled packet once all its fragments have arrived.
    pub(crate) fn add(
        &mut self,
        source: u32,
        counter: u64,
        content: &[u8],
    ) -> Result<Option<Vec<u8>>, DropReason> {
        let ([number, count], part) = content.split_first_chunk::<PREFIX>().ok_or(DropReason::Malformed)?;
        let (number, count) = (usize::from(*number), usize::from(*count));
        // A lower bound of the packet's length. All fragments have the same length, except that the last may be shorter.
        let least = part.len() * if number + 1 < count { count - 1 } else { 1 };
        if number >= count || part.is_empty() || least > MAX_PACKET {
            return Err(DropReason::Malformed);
        }
        let first = counter.wrapping_sub(number as u64);
        let is_same = |partial: &Partial| (partial.source, partial.first) == (source, first);
        let at = self.0.iter().position(is_same).unwrap_or_else(|| {
            if self.0.len() >= MAX_PARTIAL {
                self.0.pop_front();
            }
            self.0.push_back(Partial { source, first, parts: vec![Vec::new(); count] });
            self.0.len() - 1
        });
        let Some(partial) = self.0.get_mut(at) else { return Ok(None) };
        if let Some(place) = partial.parts.get_mut(number) {
            *place = part.to_vec();
        }
        if partial.parts.iter().any(Vec::is_empty) {
            return Ok(None);
        }
        let whole = self.0.remove(at).map(|partial| partial.parts.concat());
        if whole.as_ref().is_some_and(|whole| whole.len() > MAX_PACKET) {
            return Err(DropReason::Malformed);
        }
        Ok(whole)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test fails by panicking")]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Fragments arrive in any order, and some are duplicated.
        #[test]
        fn a_packet_is_reassembled_once_all_fragments_arrive(
            length in 1..5000_usize,
            room in 30..1500_usize,
            order in prop::collection::vec(any::<prop::sample::Index>(), 0..400),
        ) {
            let packet: Vec<u8> = (0..length).map(|at| at as u8).collect();
            let frames: Vec<(u64, Vec<u8>)> = split(&packet, room)
                .unwrap()
                .zip(1000..)
                .map(|((prefix, part), counter)| (counter, [&prefix[..], part].concat()))
                .collect();
            prop_assert!(frames.iter().all(|(_, content)| content.len() <= room));
            let (mut reassembly, mut missing) = (Reassembly::default(), frames.len());
            let mut has_come = vec![false; frames.len()];
            for index in order {
                let at = index.index(frames.len());
                missing -= usize::from(!std::mem::replace(&mut has_come[at], true));
                let (counter, content) = &frames[at];
                let whole = reassembly.add(7, *counter, content).unwrap();
                prop_assert_eq!(whole.is_some(), missing == 0);
                if let Some(whole) = whole {
                    prop_assert_eq!(&whole, &packet);
                    break;
                }
            }
        }
    }

    #[test]
    fn incomplete_packets_do_not_accumulate() {
        let mut reassembly = Reassembly::default();
        for packet in 0..1000 {
            assert_eq!(reassembly.add(7, packet * 10, &[0, 2, 1]), Ok(None));
        }
        assert_eq!(reassembly.0.len(), MAX_PARTIAL);
        assert_eq!(reassembly.add(7, 9991, &[1, 2, 1]), Ok(Some(vec![1, 1])), "the newest");
        assert_eq!(reassembly.add(7, 1, &[1, 2, 1]), Ok(None), "the oldest is gone");
    }

    #[test]
    fn invalid_fragments_are_rejected() {
        let mut reassembly = Reassembly::default();
        let long = [&[0, 255][..], &[0; 1000]].concat();
        let contents: [&[u8]; 6] = [&[], &[0], &[0, 1], &[2, 2, 1], &[0, 0, 1], &long];
        for content in contents {
            assert_eq!(reassembly.add(7, 1, content), Err(DropReason::Malformed), "{:?}", content.get(..2));
        }
        assert!(reassembly.0.is_empty());
    }
}
