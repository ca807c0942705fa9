//! The declaration of a set or map. The encoding, decoding and text of its elements follow from it.

use std::ops::Index;

use tartan_model::Family;

use super::{Element, Field, Name, Statement, TableId, Value, Values};
use crate::Row;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Set {
    pub name: Name,
    /// The fields that are concatenated to a key.
    pub key: &'static [KeyType],
    pub data: Data,
    /// True if each element covers a range of keys. The kernel rejects an element that overlaps another.
    pub is_interval: bool,
    /// The maximum number of elements, from which the kernel also chooses the implementation.
    pub size: Option<u32>,
    /// The fields whose types `nft` shows for the key and the value, or none for the types in `key` and `data`. `nft` loads its
    /// own listing only if each rule reads fields of exactly the set's types.
    pub listed_as: &'static [Field],
}

/// The kind of value that a set stores for each key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Data {
    None,
    /// A counter. Packets add the elements, which expire one day after the last match.
    Counter,
    /// No value. Packets add and delete the elements.
    Dynamic,
    Verdict,
    /// A concatenation of these fields.
    Values(&'static [KeyType]),
    /// Like `Values`, but packets add the elements, each with a timeout.
    Learned(&'static [KeyType]),
}

impl Data {
    /// Returns true if packets add the elements, so that they are not part of the desired state.
    pub const fn is_dynamic(self) -> bool {
        matches!(self, Data::Counter | Data::Dynamic | Data::Learned(_))
    }
}

/// The type of one field of a key or of a map's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyType {
    IfName,
    Mac,
    Address(Family),
    /// A CIDR prefix, in an interval set whose key has several fields.
    Prefix(Family),
    Protocol,
    Port,
    Vni,
    Mark,
    /// A number that rules carry in the packet's priority.
    Priority,
    /// The labels of a connection.
    Labels,
}

/// A set for IPv4 and one for IPv6. Declare it with [`by_family!`](crate::by_family).
#[derive(Debug)]
pub struct ByFamily(pub [Set; 2]);

/// Declares the sets `NAME_ipv4` and `NAME_ipv6`, as in
/// `by_family!("nodes", |name, F| Set::new(name, &[KeyType::Address(F)]))`.
#[macro_export]
macro_rules! by_family {
    ($prefix:literal, |$name:ident, $family:ident| $set:expr) => {
        $crate::nftables::ByFamily([
            $crate::by_family!(concat!($prefix, "_ipv4"), Ipv4, $name, $family, $set),
            $crate::by_family!(concat!($prefix, "_ipv6"), Ipv6, $name, $family, $set),
        ])
    };
    ($full:expr, $variant:ident, $name:ident, $family:ident, $set:expr) => {{
        #[allow(dead_code, reason = "a set may have no address in its key")]
        const $family: tartan_model::Family = tartan_model::Family::$variant;
        let $name = $full;
        $set
    }};
}

impl Set {
    pub const fn new(name: &'static str, key: &'static [KeyType]) -> Set {
        Set::named(Name::Borrowed(name), key)
    }

    pub const fn named(name: Name, key: &'static [KeyType]) -> Set {
        Set { name, key, data: Data::None, is_interval: false, size: None, listed_as: &[] }
    }

    /// Returns a set in which rules count packets by interface.
    pub const fn counters(name: &'static str) -> Set {
        // The kernel allocates the whole size when it creates the set, and scans all of it on every dump.
        Set::new(name, &[KeyType::IfName]).with(Data::Counter).limited_to(8_191)
    }

    #[must_use]
    pub const fn with(mut self, data: Data) -> Set {
        self.data = data;
        self
    }

    #[must_use]
    pub const fn intervals(mut self) -> Set {
        self.is_interval = true;
        self
    }

    #[must_use]
    pub const fn limited_to(mut self, size: u32) -> Set {
        self.size = Some(size);
        self
    }

    #[must_use]
    pub const fn listed_as(mut self, fields: &'static [Field]) -> Set {
        self.listed_as = fields;
        self
    }

    /// Returns the types of an element's values: those of the key, and then those of a map's value.
    pub fn types(&self) -> impl Iterator<Item = KeyType> {
        let data = if let Data::Values(data) | Data::Learned(data) = self.data { data } else { &[] };
        self.key.iter().chain(data).copied()
    }

    pub fn contains(&self, fields: impl Into<Vec<Field>>) -> Statement {
        Statement::In(self.name.clone(), fields.into())
    }

    pub fn lacks(&self, fields: impl Into<Vec<Field>>) -> Statement {
        Statement::NotIn(self.name.clone(), fields.into())
    }

    /// Returns the statement that applies the verdict of this verdict map.
    pub fn dispatch(&self, fields: impl Into<Vec<Field>>) -> Statement {
        Statement::Dispatch(self.name.clone(), fields.into())
    }

    /// Returns an element of this set as a kernel object. `values` is a tuple in the order of [`Set::types`].
    pub fn element(&'static self, table: impl Into<TableId>, values: impl Values) -> Row {
        Row::Element(Element::new(table.into(), self, values.into_values()))
    }
}

impl ByFamily {
    /// Returns an element as a kernel object, in the set for the family of its first address.
    pub fn element(&'static self, table: impl Into<TableId>, values: impl Values) -> Row {
        let values = values.into_values();
        let family = values.iter().find_map(Value::family).unwrap_or(Family::Ipv4);
        Row::Element(Element::new(table.into(), &self[family], values))
    }

    pub fn has(&self, element: &Element) -> bool {
        self.0.iter().any(|set| element.is_in(set))
    }
}

impl Index<Family> for ByFamily {
    type Output = Set;

    fn index(&self, family: Family) -> &Set {
        let [ipv4, ipv6] = &self.0;
        if family == Family::Ipv4 { ipv4 } else { ipv6 }
    }
}
