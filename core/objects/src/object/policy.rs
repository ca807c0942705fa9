//! The objects that policies are made of, beside those that Kubernetes has itself.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tartan_model::{Name, ObjectName, PolicyObjectKind};

use crate::calico::{
    CalicoNetworkPolicy, Checked, FelixConfiguration, GlobalNetworkPolicy, GlobalNetworkSet, HostEndpoint,
    KubeControllersConfiguration, NetworkSet, Profile, StagedGlobalNetworkPolicy,
    StagedKubernetesNetworkPolicy, StagedNetworkPolicy, Tier,
};
use crate::cluster_policy::ClusterNetworkPolicy;
use crate::istio::AuthorizationPolicy;
use crate::label::Labels;
use crate::meta::Annotations;
use crate::service::Service;

/// Reads an object of any type from where it stands.
pub(crate) trait ObjectReader {
    type Error;
    fn read<T: DeserializeOwned + Checked>(&self) -> Result<T, Self::Error>;
}

/// Defines an object of one of these kinds, whose types have the same names.
macro_rules! policy_objects {
    ($($kind:ident)*) => {
        /// An object that policies are made of.
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(untagged)]
        pub enum PolicyObject {
            $(
                #[doc = concat!("One of the kind [`PolicyObjectKind::", stringify!($kind), "`].")]
                $kind($kind),
            )*
        }

        impl PolicyObject {
            /// Its kind.
            pub fn kind(&self) -> PolicyObjectKind {
                match self { $(PolicyObject::$kind(_) => PolicyObjectKind::$kind,)* }
            }

            /// Its name.
            pub fn name(&self) -> ObjectName {
                match self { $(PolicyObject::$kind(object) => object.metadata.object_name(),)* }
            }

            /// Its labels.
            pub fn labels(&self) -> &Labels {
                match self { $(PolicyObject::$kind(object) => &object.metadata.labels,)* }
            }

            /// Gives it another name within its namespace.
            pub fn rename(&mut self, name: Name) {
                match self { $(PolicyObject::$kind(object) => object.metadata.name = name,)* }
            }

            pub(super) fn annotations(&self) -> &Annotations {
                match self { $(PolicyObject::$kind(object) => &object.metadata.annotations,)* }
            }

            pub(super) fn annotations_mut(&mut self) -> &mut Annotations {
                match self { $(PolicyObject::$kind(object) => &mut object.metadata.annotations,)* }
            }

            /// Reads an object of a kind.
            pub(crate) fn read<R>(kind: PolicyObjectKind, from: &R) -> Result<PolicyObject, R::Error>
            where
                R: ObjectReader,
            {
                match kind { $(PolicyObjectKind::$kind => from.read().map(PolicyObject::$kind),)* }
            }
        }
    };
}

policy_objects! {
    CalicoNetworkPolicy
    GlobalNetworkPolicy
    StagedNetworkPolicy
    StagedGlobalNetworkPolicy
    StagedKubernetesNetworkPolicy
    Tier
    NetworkSet
    GlobalNetworkSet
    HostEndpoint
    Profile
    ClusterNetworkPolicy
    Service
    FelixConfiguration
    KubeControllersConfiguration
    AuthorizationPolicy
}

struct Stored<'a>(&'a [u8]);

impl ObjectReader for Stored<'_> {
    type Error = serde_json::Error;
    fn read<T: DeserializeOwned + Checked>(&self) -> serde_json::Result<T> {
        serde_json::from_slice(self.0)
    }
}

impl PolicyObject {
    /// Reads an object of a kind from JSON that this program, or a later one, has written.
    ///
    /// # Errors
    /// When it is none.
    pub fn from_stored(kind: PolicyObjectKind, json: &[u8]) -> serde_json::Result<PolicyObject> {
        PolicyObject::read(kind, &Stored(json))
    }
}
