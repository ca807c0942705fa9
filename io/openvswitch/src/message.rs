//! Encodes and parses netlink attributes. Each has a length, a type and a value, and is aligned to four bytes.

/// A sequence of encoded netlink attributes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Attributes(Vec<u8>);

impl Attributes {
    /// Appends an attribute. The value must be shorter than 64 KiB.
    pub(crate) fn with(mut self, kind: u16, value: &[u8]) -> Attributes {
        let length = (value.len() + 4) as u16;
        self.0.extend(length.to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    pub(crate) fn number(self, kind: u16, value: u32) -> Attributes {
        self.with(kind, &value.to_ne_bytes())
    }

    /// Appends a NUL-terminated string attribute.
    pub(crate) fn text(self, kind: u16, value: &str) -> Attributes {
        self.with(kind, &[value.as_bytes(), &[0]].concat())
    }

    pub(crate) fn nested(self, kind: u16, inner: &Attributes) -> Attributes {
        self.with(kind, inner.bytes())
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.0
    }
}

/// Returns the value of the first attribute of type `wanted`.
pub(crate) fn find(mut attributes: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let ([l0, l1, k0, k1], _) = attributes.split_first_chunk::<4>()?;
        let length = usize::from(u16::from_ne_bytes([*l0, *l1]));
        let value = attributes.get(4..length)?;
        // Ignore the top two bits of the type: they are the nested and byte-order flags.
        if u16::from_ne_bytes([*k0, *k1]) & 0x3fff == wanted {
            return Some(value);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

/// Parses a `u32` in native byte order.
pub(crate) fn number(bytes: &[u8]) -> Option<u32> {
    bytes.first_chunk().map(|bytes| u32::from_ne_bytes(*bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_round_trip() {
        let inner = Attributes::default().number(1, 7);
        let all = Attributes::default().text(3, "abcd").with(6, &[]).nested(4, &inner);
        assert_eq!(all.bytes().len(), 12 + 4 + 12);
        assert_eq!(find(all.bytes(), 3), Some(&b"abcd\0"[..]));
        assert_eq!(find(all.bytes(), 6), Some(&[][..]));
        assert_eq!(find(find(all.bytes(), 4).unwrap(), 1).and_then(number), Some(7));
        assert_eq!(find(all.bytes(), 5), None);
        // Malformed input: a truncated attribute, and an attribute of length zero.
        assert_eq!(find(&all.bytes()[..8], 3), None);
        assert_eq!(find(&[0; 16], 3), None);
    }
}
