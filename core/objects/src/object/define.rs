//! The macro that turns the table of kinds into types, and the traits that it relies on.

use serde::de::DeserializeOwned;

use super::{Object, ObjectKind};
use crate::calico::Checked;

/// The Rust type of one kind of object.
pub trait ObjectType {
    const KIND: ObjectKind;

    /// Returns the object as this type, or `None` if it is of another kind.
    fn from_object(object: &Object) -> Option<&Self>;
}

/// Parses one object from some source, as whichever type its kind requires.
pub(crate) trait ObjectReader {
    type Error;
    fn read<T: DeserializeOwned + Checked>(&self) -> Result<T, Self::Error>;
}

macro_rules! object_kinds {
    (
        general { $($(#[$doc:meta])* $variant:ident($type:ty) $info:tt)* }
        policy { $($(#[$policy_doc:meta])* $policy:ident($policy_type:ty) $policy_info:tt)* }
    ) => {
        /// A kind of object. Its string form is the kind's name, followed by the API group for Calico's NetworkPolicy.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub enum ObjectKind {
            $($(#[$doc])* $variant,)*
            /// A kind that the policy compiler consumes.
            Policy(PolicyObjectKind),
        }

        /// The kind of a [`PolicyObject`].
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum PolicyObjectKind {
            $($(#[$policy_doc])* $policy,)*
        }

        /// An object that users write.
        #[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
        #[serde(untagged)]
        pub enum Object {
            $($(#[$doc])* $variant($type),)*
            /// An object that the policy compiler consumes.
            Policy(PolicyObject),
        }

        /// A policy other than Kubernetes' NetworkPolicy, or an object that such policies refer to.
        #[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
        #[serde(untagged)]
        pub enum PolicyObject {
            $($(#[$policy_doc])* $policy($policy_type),)*
        }

        impl ObjectKind {
            /// Every kind, in the order of the table.
            pub const ALL: [ObjectKind; [$(ObjectKind::$variant,)*].len() + PolicyObjectKind::ALL.len()] =
                [$(ObjectKind::$variant,)* $(ObjectKind::Policy(PolicyObjectKind::$policy),)*];

            pub(super) const fn info(self) -> &'static KindInfo {
                match self {
                    $(ObjectKind::$variant => &KindInfo $info,)*
                    $(ObjectKind::Policy(PolicyObjectKind::$policy) => &KindInfo $policy_info,)*
                }
            }
        }

        impl PolicyObjectKind {
            /// Every kind, in the order of the table.
            pub const ALL: [PolicyObjectKind; [$(PolicyObjectKind::$policy,)*].len()] =
                [$(PolicyObjectKind::$policy,)*];
        }

        impl Object {
            pub fn kind(&self) -> ObjectKind {
                match self {
                    $(Object::$variant(_) => ObjectKind::$variant,)*
                    Object::Policy(object) => ObjectKind::Policy(object.kind()),
                }
            }

            pub(crate) fn read<R: super::ObjectReader>(kind: ObjectKind, from: &R) -> Result<Object, R::Error> {
                match kind {
                    $(ObjectKind::$variant => from.read().map(Object::$variant),)*
                    ObjectKind::Policy(kind) => PolicyObject::read(kind, from).map(Object::Policy),
                }
            }

            pub(super) fn metadata(&self) -> &dyn crate::meta::CommonMeta {
                match self {
                    $(Object::$variant(object) => &object.metadata,)*
                    $(Object::Policy(PolicyObject::$policy(object)) => &object.metadata,)*
                }
            }

            pub(super) fn metadata_mut(&mut self) -> &mut dyn crate::meta::CommonMeta {
                match self {
                    $(Object::$variant(object) => &mut object.metadata,)*
                    $(Object::Policy(PolicyObject::$policy(object)) => &mut object.metadata,)*
                }
            }
        }

        impl PolicyObject {
            pub fn kind(&self) -> PolicyObjectKind {
                match self { $(PolicyObject::$policy(_) => PolicyObjectKind::$policy,)* }
            }

            /// Returns the object's name, with its namespace if it has one.
            pub fn name(&self) -> tartan_model::ObjectName {
                match self { $(PolicyObject::$policy(object) => object.metadata.object_name(),)* }
            }

            pub fn labels(&self) -> &crate::label::Labels {
                match self { $(PolicyObject::$policy(object) => &object.metadata.labels,)* }
            }

            /// Returns the name of a policy in Calico's CRDs, if it was recorded.
            pub fn stored_name(&self) -> Option<&tartan_model::Name> {
                match self { $(PolicyObject::$policy(object) => object.metadata.annotations.stored_name.as_ref(),)* }
            }

            pub fn set_stored_name(&mut self, name: tartan_model::Name) {
                match self { $(PolicyObject::$policy(object) => object.metadata.annotations.stored_name = Some(name),)* }
            }

            /// Changes the object's name, and keeps its namespace.
            pub fn rename(&mut self, name: tartan_model::Name) {
                match self { $(PolicyObject::$policy(object) => object.metadata.name = name,)* }
            }

            pub(crate) fn read<R: super::ObjectReader>(
                kind: PolicyObjectKind,
                from: &R,
            ) -> Result<PolicyObject, R::Error> {
                match kind { $(PolicyObjectKind::$policy => from.read().map(PolicyObject::$policy),)* }
            }
        }

        $(impl super::ObjectType for $type {
            const KIND: ObjectKind = ObjectKind::$variant;

            fn from_object(object: &Object) -> Option<&Self> {
                if let Object::$variant(object) = object { Some(object) } else { None }
            }
        })*
    };
}
pub(super) use object_kinds;
