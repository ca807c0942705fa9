//! Reads objects from the JSON that Tartan wrote itself: in a store, or on the agent's socket.
//!
//! The parsers of all kinds are reached only through non-generic functions, so they are compiled once, in this crate.
//! A derived `Deserialize` for [`Object`] would compile them again in every crate that reads one.

use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::{Object, ObjectKind, ObjectReader, PolicyObject, PolicyObjectKind};
use crate::calico::Checked;
use crate::erased;
use crate::label::shorten;

struct Stored<'a>(&'a [u8]);

impl ObjectReader for Stored<'_> {
    type Error = serde_json::Error;
    fn read<T: DeserializeOwned + Checked>(&self) -> serde_json::Result<T> {
        let mut json = serde_json::Deserializer::from_slice(self.0);
        let object = erased::read(&mut json)?;
        json.end().map(|()| object)
    }
}

struct Parsed<'a>(&'a Value);

impl ObjectReader for Parsed<'_> {
    type Error = serde_json::Error;
    fn read<T: DeserializeOwned + Checked>(&self) -> serde_json::Result<T> {
        erased::read(self.0)
    }
}

impl Object {
    /// Reads a stored object whose kind is known from its key.
    ///
    /// # Errors
    /// Fails if the JSON is not an object of this kind.
    pub fn from_stored(kind: ObjectKind, json: &[u8]) -> serde_json::Result<Object> {
        Object::read(kind, &Stored(json))
    }

    fn from_value(value: &Value) -> serde_json::Result<Object> {
        let field = |name: &str| value.get(name).and_then(Value::as_str);
        let name = field("kind").ok_or_else(|| Error::missing_field("kind"))?;
        let unknown = || Error::custom(format!("kind {:?} is not known", shorten(name)));
        Object::read(ObjectKind::of(field("apiVersion"), name).ok_or_else(unknown)?, &Parsed(value))
    }
}

impl PolicyObject {
    /// Reads a stored object whose kind is known from its key.
    ///
    /// # Errors
    /// Fails if the JSON is not an object of this kind.
    pub fn from_stored(kind: PolicyObjectKind, json: &[u8]) -> serde_json::Result<PolicyObject> {
        PolicyObject::read(kind, &Stored(json))
    }
}

impl<'de> Deserialize<'de> for Object {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Object, D::Error> {
        Object::from_value(&Value::deserialize(from)?).map_err(Error::custom)
    }
}
