//! Replay protection: a sliding window that records which recent frames were received.

use tartan_handshake::SLEEVE_WINDOW;

/// The number of 64-bit blocks. It is one more than the window needs, because the newest block is only partly used (RFC 6479).
const BLOCKS: usize = SLEEVE_WINDOW as usize / 64 + 1;

/// The counters that were received from one sender, as a circular bitmap.
#[derive(Debug, Clone)]
pub(crate) struct ReplayWindow {
    newest: u64,
    blocks: Box<[u64; BLOCKS]>,
}

impl Default for ReplayWindow {
    fn default() -> ReplayWindow {
        ReplayWindow { newest: 0, blocks: Box::new([0; BLOCKS]) }
    }
}

impl ReplayWindow {
    /// Records the counter of an authenticated frame. Returns false if the frame is a duplicate or is older than the window.
    pub(crate) fn accept(&mut self, counter: u64) -> bool {
        if self.newest.saturating_sub(counter) >= u64::from(SLEEVE_WINDOW) {
            return false;
        }
        let skipped = (counter / 64).saturating_sub(self.newest / 64);
        for number in 1..=skipped.min(BLOCKS as u64) {
            *self.block(self.newest / 64 + number) = 0;
        }
        self.newest = self.newest.max(counter);
        let (block, bit) = (self.block(counter / 64), 1 << (counter % 64));
        let is_new = *block & bit == 0;
        *block |= bit;
        is_new
    }

    #[allow(clippy::indexing_slicing, reason = "the remainder is less than the number of blocks")]
    fn block(&mut self, number: u64) -> &mut u64 {
        &mut self.blocks[(number % BLOCKS as u64) as usize]
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    const WINDOW: u64 = SLEEVE_WINDOW as u64;

    #[test]
    fn frames_older_than_the_window_are_rejected() {
        for newest in [WINDOW, 10 * WINDOW + 63, 1 << 50] {
            let mut window = ReplayWindow::default();
            assert!(window.accept(newest));
            assert!(!window.accept(newest - WINDOW));
            assert!(window.accept(newest - WINDOW + 1));
            assert!(!window.accept(newest - WINDOW + 1));
        }
    }

    proptest! {
        #[test]
        fn each_frame_is_accepted_once(steps in prop::collection::vec((any::<bool>(), 0..3 * WINDOW), 1..200)) {
            let (mut window, mut newest) = (ReplayWindow::default(), 1 << 40);
            let mut seen = BTreeSet::from([newest]);
            prop_assert!(window.accept(newest));
            for (is_forward, distance) in steps {
                let counter = if is_forward { newest + distance / 64 } else { newest - distance };
                let is_recent = counter + WINDOW > newest;
                prop_assert_eq!(window.accept(counter), is_recent && seen.insert(counter));
                newest = newest.max(counter);
            }
        }
    }
}
