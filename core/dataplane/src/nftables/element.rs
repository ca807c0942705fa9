//! The elements of the ruleset's sets and maps.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::net::IpAddr;
use std::sync::Arc;

use serde::Serialize;
use tartan_model::{Cidr, Family, IfName, Mac, Protocol, Vni};

use super::{Data, KeyType, Set, TableId};

/// An element of a set or map. All of its values identify it, so a map's element is replaced rather than changed.
#[derive(Clone)]
pub struct Element {
    pub table: TableId,
    pub set: &'static Set,
    /// The element's fields, in the order of [`Set::types`].
    pub values: Arc<[Value]>,
}

macro_rules! values {
    ($($variant:ident($type:ty),)*) => {
        /// One field of an element.
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
        #[serde(untagged)]
        pub enum Value {
            $($variant($type),)*
        }

        $(impl From<$type> for Value {
            fn from(value: $type) -> Value {
                Value::$variant(value)
            }
        })*

        impl fmt::Display for Value {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match self {
                    $(Value::$variant(value) => value.fmt(f),)*
                }
            }
        }
    };
}

values! {
    IfName(IfName),
    Mac(Mac),
    Address(IpAddr),
    Prefix(Cidr),
    Protocol(Protocol),
    Port(u16),
    Vni(Vni),
    Mark(u32),
}

/// A tuple of values.
pub trait Values {
    fn into_values(self) -> Arc<[Value]>;
}

impl Values for Arc<[Value]> {
    fn into_values(self) -> Arc<[Value]> {
        self
    }
}

macro_rules! tuples {
    ($(($($type:ident $index:tt),*))*) => {
        $(impl<$($type: Into<Value>),*> Values for ($($type,)*) {
            fn into_values(self) -> Arc<[Value]> {
                Arc::new([$(self.$index.into()),*])
            }
        })*
    };
}

tuples!((A 0) (A 0, B 1) (A 0, B 1, C 2) (A 0, B 1, C 2, D 3) (A 0, B 1, C 2, D 3, E 4));

impl Value {
    pub(super) fn family(&self) -> Option<Family> {
        match self {
            Value::Address(address) => Some(Family::of(*address)),
            Value::Prefix(prefix) => Some(prefix.family()),
            _ => None,
        }
    }

    fn key_type(&self) -> KeyType {
        match self {
            Value::IfName(_) => KeyType::IfName,
            Value::Mac(_) => KeyType::Mac,
            Value::Address(address) => KeyType::Address(Family::of(*address)),
            Value::Prefix(prefix) => KeyType::Prefix(prefix.family()),
            Value::Protocol(_) => KeyType::Protocol,
            Value::Port(_) => KeyType::Port,
            Value::Vni(_) => KeyType::Vni,
            Value::Mark(_) => KeyType::Mark,
        }
    }
}

impl Element {
    pub(super) fn new(table: TableId, set: &'static Set, values: Arc<[Value]>) -> Element {
        let stored_as = |kind| if kind == KeyType::Priority { KeyType::Mark } else { kind };
        let types = set.types().map(stored_as);
        debug_assert!(values.iter().map(Value::key_type).eq(types), "{values:?} do not fit {set:?}");
        Element { table, set, values }
    }

    /// Returns the values of the key, and those that a map stores for it.
    pub fn key_and_data(&self) -> (&[Value], &[Value]) {
        self.values.split_at_checked(self.set.key.len()).unwrap_or((&self.values, &[]))
    }

    pub fn is_in(&self, set: &Set) -> bool {
        self.set.name == set.name
    }

    /// Returns the interface that the key starts with.
    pub fn link(&self) -> Option<&IfName> {
        if let Some(Value::IfName(link)) = self.values.first() { Some(link) } else { None }
    }

    /// Returns true if the element can [conflict](Element::conflicts_with) with another one.
    pub fn is_exclusive(&self) -> bool {
        self.set.is_interval || self.set.data != Data::None
    }

    /// Returns true if the kernel does not hold both elements at once: their ranges overlap
    /// (net/netfilter/nft_set_pipapo.c, `nft_pipapo_insert`), or they give one key two values
    /// (net/netfilter/nf_tables_api.c, `nft_add_set_elem`).
    pub(crate) fn conflicts_with(&self, other: &Element) -> bool {
        let overlap = |pair: (&Value, &Value)| match pair {
            (Value::Prefix(one), Value::Prefix(other)) => one.overlaps(other),
            (one, other) => one == other,
        };
        self.is_exclusive()
            && (self.table, &self.set.name) == (other.table, &other.set.name)
            && self.values != other.values
            && self.key_and_data().0.iter().zip(other.key_and_data().0).all(overlap)
    }

    fn identity(&self) -> (TableId, &str, &[Value]) {
        (self.table, &self.set.name, &self.values)
    }
}

impl Ord for Element {
    fn cmp(&self, other: &Element) -> Ordering {
        // Neighbors in a sorted map are mostly in the same set, and comparing its name would take most of the time.
        let is_same_set = std::ptr::eq(self.set, other.set)
            && std::ptr::eq(self.table.name, other.table.name)
            && self.table.family == other.table.family;
        if is_same_set { self.values.cmp(&other.values) } else { self.identity().cmp(&other.identity()) }
    }
}

impl PartialOrd for Element {
    fn partial_cmp(&self, other: &Element) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Element {
    fn eq(&self, other: &Element) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Element {}

impl Hash for Element {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.identity().hash(state);
    }
}

impl fmt::Display for Element {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "element {} ", self.table.family.as_str())?;
        if self.table.name != TableId::MAIN {
            write!(f, "{} ", self.table.name)?;
        }
        f.write_str(&self.set.name)?;
        self.values.iter().enumerate().try_for_each(|(index, value)| match index {
            0 => write!(f, " {value}"),
            _ if index == self.set.key.len() => write!(f, " : {value}"),
            _ => write!(f, " . {value}"),
        })
    }
}

impl fmt::Debug for Element {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
