//! Lenient deserializers that accept the same forms of values as Kubernetes.

use std::fmt;
use std::marker::PhantomData;
use std::str::FromStr;

use serde::de::value::MapDeserializer;
use serde::de::{Error, IgnoredAny, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

/// An integer, which may also be written as `80.0` or in quotes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) struct Whole(pub(crate) i64);

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub(crate) enum NumberOrText {
    Number(i64),
    Text(String),
}

impl NumberOrText {
    /// Returns the value as a string, formatting a number in decimal.
    pub(crate) fn into_text(self) -> String {
        match self {
            NumberOrText::Number(number) => number.to_string(),
            NumberOrText::Text(text) => text,
        }
    }
}

/// Deserializes `null` as an empty map, so that `T` gets its default fields.
pub(crate) struct OrEmpty<T>(pub(crate) T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for OrEmpty<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        match Option::deserialize(from)? {
            Some(value) => Ok(OrEmpty(value)),
            None => {
                let nothing = std::iter::empty::<(&str, &str)>();
                T::deserialize(MapDeserializer::<_, D::Error>::new(nothing)).map(OrEmpty)
            }
        }
    }
}

/// The value of a key that is accepted but has no effect.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Ignored;

impl<'de> Deserialize<'de> for Ignored {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        IgnoredAny::deserialize(from).map(|_| Ignored)
    }
}

/// Parses a value from a string. `null` and the empty string become `None`.
pub(crate) fn unless_empty<'de, D, T>(from: D) -> Result<Option<T>, D::Error>
where
    D: Deserializer<'de>,
    T: FromStr<Err: fmt::Display>,
{
    let text: Option<String> = Option::deserialize(from)?;
    text.filter(|text| !text.is_empty()).map(|text| text.parse().map_err(D::Error::custom)).transpose()
}

/// A type that [`NumberVisitor`] can build from a number or a string.
trait FromNumber: Sized {
    const EXPECTED: &'static str;
    fn from_number(number: i64) -> Self;
    fn from_text<E: Error>(text: &str) -> Result<Self, E>;
}

impl FromNumber for Whole {
    const EXPECTED: &'static str = "a whole number";

    fn from_number(number: i64) -> Whole {
        Whole(number)
    }

    fn from_text<E: Error>(text: &str) -> Result<Whole, E> {
        text.trim().parse().map(Whole).map_err(|_| E::custom("expected a whole number"))
    }
}

impl FromNumber for NumberOrText {
    const EXPECTED: &'static str = "a number or a name";

    fn from_number(number: i64) -> NumberOrText {
        NumberOrText::Number(number)
    }

    fn from_text<E: Error>(text: &str) -> Result<NumberOrText, E> {
        // Kubernetes reads `0080`, which is no octal number, as 80. The YAML parser passes it as text.
        if text.starts_with('0')
            && text.contains(['8', '9'])
            && let Ok(number) = text.parse()
        {
            return Ok(NumberOrText::Number(number));
        }
        Ok(NumberOrText::Text(text.into()))
    }
}

struct NumberVisitor<T>(PhantomData<T>);

impl<T: FromNumber> Visitor<'_> for NumberVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(T::EXPECTED)
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<T, E> {
        Ok(T::from_number(number))
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<T, E> {
        i64::try_from(number).map(T::from_number).map_err(|_| E::custom("the number is too large"))
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<T, E> {
        // Rust formats an integral float of any size without a decimal point, so only those parse as integers.
        format!("{number}").parse().map(T::from_number).map_err(|_| E::custom("expected a whole number"))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<T, E> {
        T::from_text(text)
    }
}

impl<'de> Deserialize<'de> for Whole {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(NumberVisitor(PhantomData))
    }
}

impl<'de> Deserialize<'de> for NumberOrText {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(NumberVisitor(PhantomData))
    }
}
