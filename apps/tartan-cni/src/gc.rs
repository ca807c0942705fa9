//! Parses the input of the GC command, which lists the interfaces of a network that are still in use.

use std::collections::BTreeSet;

use serde::{Deserialize, Deserializer};
use tartan_api::cni::NetConf;
use tartan_model::{AttachmentKey, ContainerId, IfName, ListName};

use crate::config;
use crate::failure::{Failure, code};

/// The configuration passed to GC. The general size limit for configurations also bounds its lists.
#[derive(Deserialize)]
pub(crate) struct GcConf {
    /// The runtime's name for the network. Each network is garbage-collected separately.
    pub(crate) name: ListName,
    #[serde(default = "NetConf::default_socket")]
    pub(crate) socket: String,
    #[serde(default, rename = "cni.dev/valid-attachments", deserialize_with = "null_as_empty")]
    valid: Option<Vec<Attachment>>,
    /// Older name of `valid-attachments`, from an earlier text of the specification. The reference library sends both keys.
    #[serde(default, rename = "cni.dev/attachments", deserialize_with = "null_as_empty")]
    attachments: Option<Vec<Attachment>>,
}

#[derive(Deserialize)]
struct Attachment {
    #[serde(rename = "containerID")]
    container: ContainerId,
    ifname: IfName,
}

pub(crate) fn parse(text: &[u8]) -> Result<GcConf, Failure> {
    config::version(text)?;
    config::from_json(text)
}

impl GcConf {
    /// Returns the interfaces to keep.
    ///
    /// A missing list is an error and is not treated as empty: the specification requires the list, and a runtime's mistake
    /// must not disconnect every pod. `null` is an empty list, because the reference library encodes Go's nil slice that way.
    pub(crate) fn valid(&self) -> Result<BTreeSet<AttachmentKey>, Failure> {
        let missing = || {
            let msg = "the GC configuration has no \"cni.dev/valid-attachments\"; list the attachments in use, or [] for none";
            Failure::new(code::CONFIG, msg)
        };
        let listed = self.valid.as_ref().or(self.attachments.as_ref()).ok_or_else(missing)?;
        let key = |one: &Attachment| AttachmentKey {
            container: one.container.clone(),
            interface: one.ifname.clone(),
        };
        Ok(listed.iter().map(key).collect())
    }
}

fn null_as_empty<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<Attachment>>, D::Error> {
    Ok(Some(Option::deserialize(deserializer)?.unwrap_or_default()))
}
