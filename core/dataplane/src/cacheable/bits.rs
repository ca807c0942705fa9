//! The registers of a rule, with what is known about each bit: its value, or that it is the same in all packets of a flow.

use super::Outcome;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Comparison {
    Equal,
    NotEqual,
    /// Any comparison by size.
    Order,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Byte {
    /// The bits whose value is known.
    known: u8,
    value: u8,
    /// The bits that can differ between the packets of a flow.
    varying: u8,
    /// Names the origin of the varying bits.
    cause: &'static str,
}

impl Byte {
    pub(super) const STEADY: Byte = Byte { known: 0, value: 0, varying: 0, cause: "" };

    pub(super) const fn exactly(value: u8) -> Byte {
        Byte { known: u8::MAX, value, ..Byte::STEADY }
    }

    pub(super) const fn varying(bits: u8, cause: &'static str) -> Byte {
        Byte { varying: bits, cause, ..Byte::STEADY }
    }

    /// Makes the bits `mask` known.
    pub(super) const fn with(self, mask: u8, value: u8) -> Byte {
        Byte {
            known: self.known | mask,
            value: self.value & !mask | value,
            varying: self.varying & !mask,
            ..self
        }
    }

    pub(super) const fn masked(self, mask: u8, xor: u8) -> Byte {
        let known = self.known | !mask;
        Byte { known, value: (self.value & mask ^ xor) & known, varying: self.varying & mask, ..self }
    }
}

/// Returns which packets have these bytes equal to `value`.
pub(super) fn equals(bytes: &[Byte], value: &[u8]) -> Outcome {
    if bytes.iter().zip(value).any(|(byte, value)| (byte.value ^ value) & byte.known != 0) {
        return Outcome::None;
    }
    steadiness(bytes)
}

fn steadiness(bytes: &[Byte]) -> Outcome {
    match bytes.iter().find(|byte| byte.varying != 0) {
        Some(byte) => Outcome::ByPacket(byte.cause),
        None if bytes.iter().all(|byte| byte.known == u8::MAX) => Outcome::All,
        None => Outcome::ByFlow,
    }
}

pub(super) struct Registers([Byte; Registers::LENGTH]);

/// A rule that reads what it has not loaded gets the values of earlier rules.
const UNSET: Byte = Byte::varying(u8::MAX, "a value of an earlier rule");

impl Default for Registers {
    fn default() -> Registers {
        Registers([UNSET; Registers::LENGTH])
    }
}

impl Registers {
    const LENGTH: usize = 64;

    fn read(&self, at: usize, length: usize) -> &[Byte] {
        self.0.get(at..at + length).unwrap_or(&[UNSET])
    }

    /// Stores bytes, padded with zeros to whole 4-byte registers. This matches all packets.
    pub(super) fn write(&mut self, at: usize, bytes: &[Byte]) -> Outcome {
        let padded = bytes.iter().copied().chain(std::iter::repeat(Byte::exactly(0)));
        for (slot, byte) in self.0.iter_mut().skip(at).zip(padded.take(bytes.len().next_multiple_of(4))) {
            *slot = byte;
        }
        Outcome::All
    }

    pub(super) fn mask(&mut self, from: usize, to: usize, mask: &[u8], xor: &[u8]) -> Outcome {
        let operands = self.read(from, mask.len()).iter().zip(mask.iter().zip(xor));
        let result: Vec<Byte> = operands.map(|(byte, (mask, xor))| byte.masked(*mask, *xor)).collect();
        self.write(to, &result)
    }

    /// Stores a result in which every bit depends on every bit of the operands.
    pub(super) fn mix(&mut self, from: &[(usize, usize)], to: usize, length: usize) -> Outcome {
        let mut result = Byte::STEADY;
        for (at, length) in from {
            if let Outcome::ByPacket(cause) = self.steadiness(*at, *length) {
                result = Byte::varying(u8::MAX, cause);
            }
        }
        self.write(to, &vec![result; length])
    }

    /// Returns `All` if a value is known, and otherwise what it depends on.
    pub(super) fn steadiness(&self, at: usize, length: usize) -> Outcome {
        steadiness(self.read(at, length))
    }

    pub(super) fn compare(&self, at: usize, comparison: Comparison, value: &[u8]) -> Outcome {
        let bytes = self.read(at, value.len());
        match comparison {
            Comparison::Equal => equals(bytes, value),
            Comparison::NotEqual => equals(bytes, value).invert_if(true),
            Comparison::Order => steadiness(bytes).and(Outcome::ByFlow),
        }
    }
}
