//! Deserializes through trait objects, so that each data format (YAML, JSON) is compiled once instead of once per type.
//!
//! Every type deserializes from [`AnyDeserializer`], and every format uses only [`AnySeed`] and [`ContentVisitor`].
//! Values and errors are the same as with direct deserialization. The crate `erased-serde` is not used because it
//! converts errors to text, which loses their line and column in YAML. Limits: formats must be human-readable,
//! integers of more than 64 bits become floats, and untagged and flattened values lose their YAML tags.

mod fault;
mod format;
#[cfg(test)]
mod tests;

use std::fmt;
use std::marker::PhantomData;

use serde::de::{
    DeserializeSeed, EnumAccess, Error, Expected, MapAccess, SeqAccess, Unexpected, VariantAccess, Visitor,
};
use serde::{Deserialize, Deserializer};

use fault::{Fault, Names};
pub(crate) use format::AnySeed;
use format::{ContentVisitor, FormatPart};

/// Deserializes a value of any type through trait objects.
pub(crate) fn read<'de, T: Deserialize<'de>, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
    read_by(|seed| seed.deserialize(from))
}

/// Deserializes a value of any type. `fill` must pass the seed to the format's deserializer.
pub(crate) fn read_by<'de, T: Deserialize<'de>, E: Error>(
    fill: impl FnOnce(AnySeed<'_, 'de>) -> Result<(), E>,
) -> Result<T, E> {
    let mut slot = SeedSlot::new(PhantomData::<T>);
    fill(AnySeed { seed: &mut slot })?;
    present(slot.value).map_err(|fault| fault.raise(None))
}

/// A value that the format's deserializer has parsed.
enum Content<'a, 'de> {
    Bool(bool),
    Signed(i64),
    Unsigned(u64),
    Float(f64),
    Text(&'a str),
    Borrowed(&'de str),
    Owned(String),
    Bytes(&'a [u8]),
    Unit,
    None,
    Some(&'a mut dyn ErasedDeserializer<'de>),
    Newtype(&'a mut dyn ErasedDeserializer<'de>),
    Seq(&'a mut dyn ErasedSeq<'de>),
    Map(&'a mut dyn ErasedMap<'de>),
    Enum(&'a mut dyn ErasedEnum<'de>),
}

impl Content<'_, '_> {
    /// Returns the "invalid type" error for a visitor that does not accept this kind of value.
    fn refused(&self, expected: &dyn Expected) -> Fault {
        let unexpected = match self {
            Content::Bool(value) => Unexpected::Bool(*value),
            Content::Signed(number) => Unexpected::Signed(*number),
            Content::Unsigned(number) => Unexpected::Unsigned(*number),
            Content::Float(number) => Unexpected::Float(*number),
            Content::Text(text) => Unexpected::Str(text),
            Content::Borrowed(text) => Unexpected::Str(text),
            Content::Owned(text) => Unexpected::Str(text),
            Content::Bytes(bytes) => Unexpected::Bytes(bytes),
            Content::Unit => Unexpected::Unit,
            Content::None | Content::Some(_) => Unexpected::Option,
            Content::Newtype(_) => Unexpected::NewtypeStruct,
            Content::Seq(_) => Unexpected::Seq,
            Content::Map(_) => Unexpected::Map,
            Content::Enum(_) => Unexpected::Enum,
        };
        Fault::invalid_type(unexpected, expected)
    }
}

/// A type-erased `DeserializeSeed`.
trait ErasedSeed<'de> {
    fn fill(&mut self, from: &mut dyn ErasedDeserializer<'de>) -> Result<(), Fault>;
}

/// A type-erased `Visitor`.
trait ErasedVisitor<'de> {
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result;
    fn visit(&mut self, content: Content<'_, 'de>) -> Result<(), Fault>;
}

/// A type-erased `SeqAccess`. At the end of the list, `next` leaves the seed without a value.
trait ErasedSeq<'de> {
    fn next(&mut self, seed: &mut dyn ErasedSeed<'de>) -> Result<(), Fault>;
}

/// A type-erased `MapAccess`. At the end of the map, `key` leaves the seed without a value.
trait ErasedMap<'de> {
    fn key(&mut self, seed: &mut dyn ErasedSeed<'de>) -> Result<(), Fault>;
    fn value(&mut self, seed: &mut dyn ErasedSeed<'de>) -> Result<(), Fault>;
}

/// A type-erased `EnumAccess` and `VariantAccess`. Call `name` first, then one of the other methods.
trait ErasedEnum<'de> {
    fn name(&mut self, seed: &mut dyn ErasedSeed<'de>) -> Result<(), Fault>;
    fn unit(&mut self) -> Result<(), Fault>;
    fn newtype(&mut self, seed: &mut dyn ErasedSeed<'de>) -> Result<(), Fault>;
    fn tuple(&mut self, length: usize, visitor: &mut dyn ErasedVisitor<'de>) -> Result<(), Fault>;
    fn fields(&mut self, fields: Names, visitor: &mut dyn ErasedVisitor<'de>) -> Result<(), Fault>;
}

/// The `Deserializer` that every type is deserialized from, whatever the format.
struct AnyDeserializer<'a, 'de>(&'a mut dyn ErasedDeserializer<'de>);

/// Defines [`ErasedDeserializer`] and implements `Deserializer` for [`AnyDeserializer`]. Each row has a method,
/// followed by the function that passes the parsed value to the type's visitor.
macro_rules! typed_methods {
    ($($method:ident($($argument:ident: $type:ty),*) $visit:ident;)*) => {
        /// A type-erased `Deserializer`. Only one method can be called, once.
        trait ErasedDeserializer<'de> {
            fn deserialize_any(&mut self, visitor: &mut dyn ErasedVisitor<'de>) -> Result<(), Fault>;
            $(fn $method(
                &mut self,
                $($argument: $type,)*
                visitor: &mut dyn ErasedVisitor<'de>,
            ) -> Result<(), Fault>;)*
        }

        impl<'de, D: Deserializer<'de>> ErasedDeserializer<'de> for FormatPart<Option<D>, D::Error> {
            fn deserialize_any(&mut self, visitor: &mut dyn ErasedVisitor<'de>) -> Result<(), Fault> {
                let from = present(self.part.take())?;
                let read = from.deserialize_any(ContentVisitor::new(visitor));
                self.keep(read)
            }


            $(fn $method(
                &mut self,
                $($argument: $type,)*
                visitor: &mut dyn ErasedVisitor<'de>,
            ) -> Result<(), Fault> {
                let from = present(self.part.take())?;
                let read = from.$method($($argument,)* ContentVisitor::new(visitor));
                self.keep(read)
            })*
        }

        impl<'de> Deserializer<'de> for AnyDeserializer<'_, 'de> {
            type Error = Fault;

            fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Fault> {
                let mut slot = VisitorSlot::new(visitor, any);
                self.0.deserialize_any(&mut slot)?;
                present(slot.value)
            }

            $(fn $method<V: Visitor<'de>>(
                self,
                $($argument: $type,)*
                visitor: V,
            ) -> Result<V::Value, Fault> {
                let mut slot = VisitorSlot::new(visitor, $visit);
                self.0.$method($($argument,)* &mut slot)?;
                present(slot.value)
            })*
        }
    };
}

typed_methods! {
    deserialize_bool() any;
    deserialize_i8() any;
    deserialize_i16() any;
    deserialize_i32() any;
    deserialize_i64() any;
    deserialize_u8() any;
    deserialize_u16() any;
    deserialize_u32() any;
    deserialize_u64() any;
    deserialize_f32() any;
    deserialize_f64() any;
    deserialize_char() any;
    deserialize_str() any;
    deserialize_string() any;
    deserialize_bytes() any;
    deserialize_byte_buf() any;
    deserialize_option() option;
    deserialize_unit() any;
    deserialize_unit_struct(name: &'static str) any;
    deserialize_newtype_struct(name: &'static str) any;
    deserialize_seq() container;
    deserialize_tuple(length: usize) container;
    deserialize_tuple_struct(name: &'static str, length: usize) container;
    deserialize_map() container;
    deserialize_struct(name: &'static str, fields: Names) container;
    deserialize_enum(name: &'static str, variants: Names) variant;
    deserialize_identifier() text;
    deserialize_ignored_any() any;
}

/// A function that passes a parsed value to a visitor. It is compiled for every type, so most methods use a small one
/// that handles only the values they expect.
type Visit<'de, V> = fn(V, Content<'_, 'de>) -> Result<<V as Visitor<'de>>::Value, Fault>;

fn any<'de, V: Visitor<'de>>(visitor: V, content: Content<'_, 'de>) -> Result<V::Value, Fault> {
    match content {
        Content::Bool(value) => visitor.visit_bool(value),
        Content::Signed(number) => visitor.visit_i64(number),
        Content::Unsigned(number) => visitor.visit_u64(number),
        Content::Float(number) => visitor.visit_f64(number),
        Content::Text(text) => visitor.visit_str(text),
        Content::Borrowed(text) => visitor.visit_borrowed_str(text),
        Content::Owned(text) => visitor.visit_string(text),
        Content::Bytes(bytes) => visitor.visit_bytes(bytes),
        Content::Unit => visitor.visit_unit(),
        Content::None => visitor.visit_none(),
        Content::Some(from) => visitor.visit_some(AnyDeserializer(from)),
        Content::Newtype(from) => visitor.visit_newtype_struct(AnyDeserializer(from)),
        Content::Seq(elements) => visitor.visit_seq(elements),
        Content::Map(entries) => visitor.visit_map(entries),
        Content::Enum(variant) => visitor.visit_enum(variant),
    }
}

fn text<'de, V: Visitor<'de>>(visitor: V, content: Content<'_, 'de>) -> Result<V::Value, Fault> {
    match content {
        Content::Text(text) => visitor.visit_str(text),
        Content::Borrowed(text) => visitor.visit_borrowed_str(text),
        Content::Owned(text) => visitor.visit_string(text),
        other => Err(other.refused(&visitor)),
    }
}

fn option<'de, V: Visitor<'de>>(visitor: V, content: Content<'_, 'de>) -> Result<V::Value, Fault> {
    match content {
        Content::None => visitor.visit_none(),
        Content::Some(from) => visitor.visit_some(AnyDeserializer(from)),
        Content::Unit => visitor.visit_unit(),
        other => Err(other.refused(&visitor)),
    }
}

fn container<'de, V: Visitor<'de>>(visitor: V, content: Content<'_, 'de>) -> Result<V::Value, Fault> {
    match content {
        Content::Seq(elements) => visitor.visit_seq(elements),
        Content::Map(entries) => visitor.visit_map(entries),
        other => Err(other.refused(&visitor)),
    }
}

fn variant<'de, V: Visitor<'de>>(visitor: V, content: Content<'_, 'de>) -> Result<V::Value, Fault> {
    match content {
        Content::Enum(variant) => visitor.visit_enum(variant),
        other => Err(other.refused(&visitor)),
    }
}

/// Holds a visitor until it runs, and then the value that it produced.
struct VisitorSlot<'de, V: Visitor<'de>> {
    visitor: Option<V>,
    visit: Visit<'de, V>,
    value: Option<V::Value>,
}

impl<'de, V: Visitor<'de>> VisitorSlot<'de, V> {
    fn new(visitor: V, visit: Visit<'de, V>) -> Self {
        VisitorSlot { visitor: Some(visitor), visit, value: None }
    }
}

impl<'de, V: Visitor<'de>> ErasedVisitor<'de> for VisitorSlot<'de, V> {
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.visitor.as_ref().map_or(Ok(()), |visitor| visitor.expecting(f))
    }

    fn visit(&mut self, content: Content<'_, 'de>) -> Result<(), Fault> {
        let visitor = present(self.visitor.take())?;
        self.value = Some((self.visit)(visitor, content)?);
        Ok(())
    }
}

/// Holds a `DeserializeSeed` until it runs, and then the value that it produced.
struct SeedSlot<'de, S: DeserializeSeed<'de>> {
    seed: Option<S>,
    value: Option<S::Value>,
}

impl<'de, S: DeserializeSeed<'de>> SeedSlot<'de, S> {
    fn new(seed: S) -> Self {
        SeedSlot { seed: Some(seed), value: None }
    }
}

impl<'de, S: DeserializeSeed<'de>> ErasedSeed<'de> for SeedSlot<'de, S> {
    fn fill(&mut self, from: &mut dyn ErasedDeserializer<'de>) -> Result<(), Fault> {
        let seed = present(self.seed.take())?;
        self.value = Some(seed.deserialize(AnyDeserializer(from))?);
        Ok(())
    }
}

/// Unwraps a slot's content. An empty slot is an internal error, because a correct format fills and uses each slot
/// exactly once.
fn present<T>(part: Option<T>) -> Result<T, Fault> {
    part.ok_or_else(|| Fault::custom("internal error: the parser read a value twice or not at all"))
}

impl<'de> SeqAccess<'de> for dyn ErasedSeq<'de> + '_ {
    type Error = Fault;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Fault> {
        let mut slot = SeedSlot::new(seed);
        self.next(&mut slot)?;
        Ok(slot.value)
    }
}

impl<'de> MapAccess<'de> for dyn ErasedMap<'de> + '_ {
    type Error = Fault;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Fault> {
        let mut slot = SeedSlot::new(seed);
        self.key(&mut slot)?;
        Ok(slot.value)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Fault> {
        let mut slot = SeedSlot::new(seed);
        self.value(&mut slot)?;
        present(slot.value)
    }
}

impl<'de> EnumAccess<'de> for &mut dyn ErasedEnum<'de> {
    type Error = Fault;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Fault> {
        let mut slot = SeedSlot::new(seed);
        self.name(&mut slot)?;
        Ok((present(slot.value)?, self))
    }
}

impl<'de> VariantAccess<'de> for &mut dyn ErasedEnum<'de> {
    type Error = Fault;

    fn unit_variant(self) -> Result<(), Fault> {
        self.unit()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Fault> {
        let mut slot = SeedSlot::new(seed);
        self.newtype(&mut slot)?;
        present(slot.value)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Fault> {
        let mut slot = VisitorSlot::new(visitor, container);
        self.tuple(length, &mut slot)?;
        present(slot.value)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: Names, visitor: V) -> Result<V::Value, Fault> {
        let mut slot = VisitorSlot::new(visitor, container);
        self.fields(fields, &mut slot)?;
        present(slot.value)
    }
}
