//! Reads fuzzer input as a sequence of decisions.

/// The unread part of the fuzzer input.
pub(crate) struct Choices<'a>(&'a [u8]);

impl<'a> Choices<'a> {
    pub(crate) fn new(input: &'a [u8]) -> Choices<'a> {
        Choices(input)
    }

    /// Returns a number below `limit`, or 0 if the input is exhausted.
    pub(crate) fn below(&mut self, limit: usize) -> usize {
        usize::from(self.next().unwrap_or(0)) % limit
    }

    /// Returns one element of `all`, or the first element if the input is exhausted.
    pub(crate) fn pick<'b, T>(&mut self, all: &'b [T]) -> &'b T {
        &all[self.below(all.len())]
    }

    /// Reads a length byte, and returns that many bytes, or all remaining bytes if fewer are left.
    pub(crate) fn part(&mut self) -> &'a [u8] {
        let length = self.below(256).min(self.0.len());
        let (part, rest) = self.0.split_at(length);
        self.0 = rest;
        part
    }
}

impl Iterator for Choices<'_> {
    type Item = u8;

    fn next(&mut self) -> Option<u8> {
        let (first, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*first)
    }
}
