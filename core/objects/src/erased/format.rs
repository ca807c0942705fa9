//! The adapters that data formats use: one seed and one visitor for all types.

use std::fmt;

use serde::Deserializer;
use serde::de::{DeserializeSeed, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess, Visitor};

use super::fault::{Fault, Names};
use super::{Content, ErasedEnum, ErasedMap, ErasedSeed, ErasedSeq, ErasedVisitor, present};

/// The only `DeserializeSeed` that formats receive, whatever the target type.
pub(crate) struct AnySeed<'a, 'de> {
    pub(super) seed: &'a mut dyn ErasedSeed<'de>,
}

/// The only `Visitor` that formats receive.
pub(super) struct ContentVisitor<'a, 'de> {
    visitor: &'a mut dyn ErasedVisitor<'de>,
}

/// Wraps a format's `Deserializer`, `SeqAccess`, `MapAccess` or `EnumAccess`. It stores the format's error, with line
/// and column, while a [`Fault`] propagates through the type's code.
pub(super) struct FormatPart<T, E> {
    pub(super) part: T,
    error: Option<E>,
}

impl<T, E: Error> FormatPart<T, E> {
    fn new(part: T) -> FormatPart<T, E> {
        FormatPart { part, error: None }
    }

    /// Stores the format's error, if any, and returns a [`Fault`] in its place.
    pub(super) fn keep<R>(&mut self, read: Result<R, E>) -> Result<R, Fault> {
        read.map_err(|error| {
            let fault = Fault::Format(error.to_string());
            self.error = Some(error);
            fault
        })
    }

    /// Converts a [`Fault`] to the format's error type, or returns the stored original error.
    fn release(self, read: Result<(), Fault>) -> Result<(), E> {
        read.map_err(|fault| fault.raise(self.error))
    }
}

impl<'de> DeserializeSeed<'de> for AnySeed<'_, 'de> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        let mut part = FormatPart::new(Some(from));
        let read = self.seed.fill(&mut part);
        part.release(read)
    }
}

impl<'a, 'de> ContentVisitor<'a, 'de> {
    pub(super) fn new(visitor: &'a mut dyn ErasedVisitor<'de>) -> Self {
        ContentVisitor { visitor }
    }

    fn pass<E: Error>(self, content: Content<'_, 'de>) -> Result<(), E> {
        self.visitor.visit(content).map_err(|fault| fault.raise(None))
    }
}

/// Serde's default methods forward smaller numbers, characters and owned bytes to the methods below.
impl<'de> Visitor<'de> for ContentVisitor<'_, 'de> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.visitor.expecting(f)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        self.pass(Content::Bool(value))
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<(), E> {
        self.pass(Content::Signed(number))
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<(), E> {
        self.pass(Content::Unsigned(number))
    }

    fn visit_i128<E: Error>(self, number: i128) -> Result<(), E> {
        self.pass(Content::Float(number as f64))
    }

    fn visit_u128<E: Error>(self, number: u128) -> Result<(), E> {
        self.pass(Content::Float(number as f64))
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<(), E> {
        self.pass(Content::Float(number))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        self.pass(Content::Text(text))
    }

    fn visit_borrowed_str<E: Error>(self, text: &'de str) -> Result<(), E> {
        self.pass(Content::Borrowed(text))
    }

    fn visit_string<E: Error>(self, text: String) -> Result<(), E> {
        self.pass(Content::Owned(text))
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<(), E> {
        self.pass(Content::Bytes(bytes))
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        self.pass(Content::Unit)
    }

    fn visit_none<E: Error>(self) -> Result<(), E> {
        self.pass(Content::None)
    }

    fn visit_some<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        let mut part = FormatPart::new(Some(from));
        let read = self.visitor.visit(Content::Some(&mut part));
        part.release(read)
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        let mut part = FormatPart::new(Some(from));
        let read = self.visitor.visit(Content::Newtype(&mut part));
        part.release(read)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, elements: A) -> Result<(), A::Error> {
        let mut part = FormatPart::new(elements);
        let read = self.visitor.visit(Content::Seq(&mut part));
        part.release(read)
    }

    fn visit_map<A: MapAccess<'de>>(self, entries: A) -> Result<(), A::Error> {
        let mut part = FormatPart::new(entries);
        let read = self.visitor.visit(Content::Map(&mut part));
        part.release(read)
    }

    fn visit_enum<A: EnumAccess<'de>>(self, variant: A) -> Result<(), A::Error> {
        let mut part = FormatPart::new((Some(variant), None::<A::Variant>));
        let read = self.visitor.visit(Content::Enum(&mut part));
        part.release(read)
    }
}

impl<'de, A: SeqAccess<'de>> ErasedSeq<'de> for FormatPart<A, A::Error> {
    fn next(&mut self, seed: &mut dyn ErasedSeed<'de>) -> Result<(), Fault> {
        let read = self.part.next_element_seed(AnySeed { seed });
        self.keep(read).map(drop)
    }
}

impl<'de, A: MapAccess<'de>> ErasedMap<'de> for FormatPart<A, A::Error> {
    fn key(&mut self, seed: &mut dyn ErasedSeed<'de>) -> Result<(), Fault> {
        let read = self.part.next_key_seed(AnySeed { seed });
        self.keep(read).map(drop)
    }

    fn value(&mut self, seed: &mut dyn ErasedSeed<'de>) -> Result<(), Fault> {
        let read = self.part.next_value_seed(AnySeed { seed });
        self.keep(read)
    }
}

impl<'de, A: EnumAccess<'de>> ErasedEnum<'de> for FormatPart<(Option<A>, Option<A::Variant>), A::Error> {
    fn name(&mut self, seed: &mut dyn ErasedSeed<'de>) -> Result<(), Fault> {
        let read = present(self.part.0.take())?.variant_seed(AnySeed { seed });
        let ((), variant) = self.keep(read)?;
        self.part.1 = Some(variant);
        Ok(())
    }

    fn unit(&mut self) -> Result<(), Fault> {
        let read = present(self.part.1.take())?.unit_variant();
        self.keep(read)
    }

    fn newtype(&mut self, seed: &mut dyn ErasedSeed<'de>) -> Result<(), Fault> {
        let read = present(self.part.1.take())?.newtype_variant_seed(AnySeed { seed });
        self.keep(read)
    }

    fn tuple(&mut self, length: usize, visitor: &mut dyn ErasedVisitor<'de>) -> Result<(), Fault> {
        let visitor = ContentVisitor::new(visitor);
        let read = present(self.part.1.take())?.tuple_variant(length, visitor);
        self.keep(read)
    }

    fn fields(&mut self, fields: Names, visitor: &mut dyn ErasedVisitor<'de>) -> Result<(), Fault> {
        let visitor = ContentVisitor::new(visitor);
        let read = present(self.part.1.take())?.struct_variant(fields, visitor);
        self.keep(read)
    }
}
