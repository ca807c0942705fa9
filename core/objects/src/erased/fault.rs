//! A format-independent deserialization error, which converts to the format's own error type.

use std::fmt;

use serde::de::value;
use serde::de::{self, Expected, Unexpected};

/// Names of fields or variants.
pub(super) type Names = &'static [&'static str];

/// A deserialization error. It preserves Serde's error category, because formats use the category to find the line and
/// column.
#[derive(Debug)]
pub(super) enum Fault {
    /// The message of an error from the format itself. The original error is stored in a `FormatPart`.
    Format(String),
    Custom(String),
    InvalidType(Mismatch, String),
    InvalidValue(Mismatch, String),
    InvalidLength(usize, String),
    UnknownVariant(String, Names),
    UnknownField(String, Names),
    MissingField(&'static str),
}

/// A value that the type did not expect.
#[derive(Debug)]
pub(super) enum Mismatch {
    /// Kept as a separate variant because `serde_json` reports it as "null".
    Unit,
    /// Kept as a separate variant because `serde_json` formats floats in its own way.
    Float(f64),
    /// Any other value, as Serde's description of it.
    Other(String),
}

impl Fault {
    /// Converts this error to the format's error type. Returns `stored` if the error came from the format itself.
    pub(super) fn raise<E: de::Error>(&self, stored: Option<E>) -> E {
        match self {
            Fault::Format(text) => stored.unwrap_or_else(|| E::custom(text)),
            Fault::Custom(text) => E::custom(text),
            Fault::InvalidType(given, expected) => E::invalid_type(given.unexpected(), &expected.as_str()),
            Fault::InvalidValue(given, expected) => E::invalid_value(given.unexpected(), &expected.as_str()),
            Fault::InvalidLength(length, expected) => E::invalid_length(*length, &expected.as_str()),
            Fault::UnknownVariant(name, known) => E::unknown_variant(name, known),
            Fault::UnknownField(name, known) => E::unknown_field(name, known),
            Fault::MissingField(name) => E::missing_field(name),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.raise::<value::Error>(None), f)
    }
}

impl std::error::Error for Fault {}

impl de::Error for Fault {
    fn custom<T: fmt::Display>(text: T) -> Fault {
        Fault::Custom(text.to_string())
    }

    fn invalid_type(given: Unexpected<'_>, expected: &dyn Expected) -> Fault {
        Fault::InvalidType(given.into(), expected.to_string())
    }

    fn invalid_value(given: Unexpected<'_>, expected: &dyn Expected) -> Fault {
        Fault::InvalidValue(given.into(), expected.to_string())
    }

    fn invalid_length(length: usize, expected: &dyn Expected) -> Fault {
        Fault::InvalidLength(length, expected.to_string())
    }

    fn unknown_variant(name: &str, known: Names) -> Fault {
        Fault::UnknownVariant(name.into(), known)
    }

    fn unknown_field(name: &str, known: Names) -> Fault {
        Fault::UnknownField(name.into(), known)
    }

    fn missing_field(name: &'static str) -> Fault {
        Fault::MissingField(name)
    }
}

impl From<Unexpected<'_>> for Mismatch {
    fn from(given: Unexpected<'_>) -> Mismatch {
        match given {
            Unexpected::Unit => Mismatch::Unit,
            Unexpected::Float(number) => Mismatch::Float(number),
            other => Mismatch::Other(other.to_string()),
        }
    }
}

impl Mismatch {
    fn unexpected(&self) -> Unexpected<'_> {
        match self {
            Mismatch::Unit => Unexpected::Unit,
            Mismatch::Float(number) => Unexpected::Float(*number),
            Mismatch::Other(words) => Unexpected::Other(words),
        }
    }
}
