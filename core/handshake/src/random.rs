//! The engine's random number generator, which the caller seeds.

use chacha20::ChaCha20Rng;
use chacha20::rand_core::{Rng, SeedableRng};

/// A source of random bytes. Tests replace it with one that returns known bytes.
pub(crate) trait Source {
    /// Fills the whole slice.
    fn fill(&mut self, bytes: &mut [u8]);
}

/// A cryptographically secure generator (ChaCha20). Its state is zeroed on drop.
pub(crate) struct Generator(ChaCha20Rng);

impl Generator {
    pub(crate) fn new(seed: [u8; 32]) -> Generator {
        Generator(ChaCha20Rng::from_seed(seed))
    }
}

impl Source for Generator {
    fn fill(&mut self, bytes: &mut [u8]) {
        self.0.fill_bytes(bytes);
    }
}

/// Returns `N` random bytes.
pub(crate) fn array<const N: usize>(source: &mut dyn Source) -> [u8; N] {
    let mut bytes = [0; N];
    source.fill(&mut bytes);
    bytes
}

/// Returns a random number.
pub(crate) fn number(source: &mut dyn Source) -> u64 {
    u64::from_le_bytes(array(source))
}

/// Adapts a [`Source`] to the `rand_core` traits that `spake2` requires.
pub(crate) struct ForSpake2<'a>(pub(crate) &'a mut dyn Source);

impl rand_core::RngCore for ForSpake2<'_> {
    fn next_u32(&mut self) -> u32 {
        u32::from_le_bytes(array(self.0))
    }

    fn next_u64(&mut self) -> u64 {
        number(self.0)
    }

    fn fill_bytes(&mut self, bytes: &mut [u8]) {
        self.0.fill(bytes);
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), rand_core::Error> {
        self.0.fill(bytes);
        Ok(())
    }
}

impl rand_core::CryptoRng for ForSpake2<'_> {}
