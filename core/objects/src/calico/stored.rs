//! Calico's stored form, `crd.projectcalico.org/v1`, which Felix reads.
//!
//! `calicoctl` and Calico's API server fill in defaults, and move the user's metadata into one annotation (calico,
//! `libcalico-go/lib/backend/k8s/resources`). An object that `kubectl` wrote to the CRDs has had neither step.

use serde::{Deserialize, Serialize};

use super::{CalicoPolicySpec, CalicoVersion};
use crate::admin_policy::AdminPolicyVersion;
use crate::cluster_policy::ClusterPolicyVersion;
use crate::istio::SecurityVersion;
use crate::label::{LabelError, Labels, MAX_LABELS};
use crate::meta::{Annotations, nullable};
use crate::network::ApiVersion;

/// The API version of the stored form.
pub const STORED_VERSION: &str = "crd.projectcalico.org/v1";
/// The annotation in which Calico stores the metadata that the user wrote, as JSON.
pub const METADATA_ANNOTATION: &str = "projectcalico.org/metadata";

/// The API version of a Calico policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PolicyVersion {
    #[serde(rename = "projectcalico.org/v3")]
    V3,
    /// A policy keeps this version only if it has no `types`, because only then does the version affect its meaning.
    #[serde(rename = "crd.projectcalico.org/v1")]
    Stored,
}

/// The contents of [`METADATA_ANNOTATION`] that Tartan uses.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct StoredMetadata {
    /// The name that the user gave a policy.
    pub name: Option<String>,
    #[serde(deserialize_with = "nullable")]
    pub labels: Labels,
}

impl StoredMetadata {
    /// Parses the annotation's value.
    ///
    /// # Errors
    /// Fails with a message for the user if the value is not the JSON of an object's metadata.
    pub fn parse(json: &str) -> Result<StoredMetadata, String> {
        serde_json::from_str(json)
            .map_err(|error| format!("the annotation {METADATA_ANNOTATION} is invalid: {error}"))
    }
}

/// The API version of objects with the spec `S`.
pub trait Version<S> {
    /// Converts an object that has just been parsed to the form in which Tartan keeps it.
    ///
    /// # Errors
    /// Fails with a message for the user if the object's metadata is invalid.
    fn convert(&mut self, _: &mut S, _: &mut Labels, _: &mut Annotations) -> Result<(), String> {
        Ok(())
    }
}

impl<S> Version<S> for AdminPolicyVersion {}
impl<S> Version<S> for ApiVersion {}
impl<S> Version<S> for ClusterPolicyVersion {}
impl<S> Version<S> for SecurityVersion {}

impl<S> Version<S> for CalicoVersion {
    fn convert(
        &mut self,
        _: &mut S,
        labels: &mut Labels,
        annotations: &mut Annotations,
    ) -> Result<(), String> {
        restore_labels(labels, annotations)
    }
}

impl Version<CalicoPolicySpec> for PolicyVersion {
    fn convert(
        &mut self,
        spec: &mut CalicoPolicySpec,
        labels: &mut Labels,
        annotations: &mut Annotations,
    ) -> Result<(), String> {
        if *self == PolicyVersion::V3 && spec.types.is_empty() {
            spec.types = spec.types_from_rules();
        }
        if !spec.types.is_empty() {
            *self = PolicyVersion::V3;
        }
        restore_labels(labels, annotations)
    }
}

/// Moves the labels in [`METADATA_ANNOTATION`] to the object. As in Calico, they override the object's own.
fn restore_labels(labels: &mut Labels, annotations: &mut Annotations) -> Result<(), String> {
    let Some(json) = annotations.calico_metadata.take() else { return Ok(()) };
    labels.extend(StoredMetadata::parse(&json)?.labels);
    if labels.len() > MAX_LABELS {
        return Err(LabelError::Count.to_string());
    }
    Ok(())
}
