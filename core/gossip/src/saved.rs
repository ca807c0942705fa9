//! The mesh's on-disk state: key-value entries, each starting with a format version.

use std::net::SocketAddr;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::Charter;
use crate::records::{SAVED, Version};
use crate::ring::ownership::Rights;
use crate::ring::table::Facts;

/// The format version of all entries.
const VERSION: u8 = 1;

/// Entries to write to disk. A value of `None` deletes the entry.
pub(crate) type Entries = Vec<(String, Option<Vec<u8>>)>;

/// The reason why the saved state cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SavedError {
    /// A later release wrote the entry.
    #[error("this node's mesh state was written by a later release (entry {key}): run that release")]
    Later { key: String },
    /// The entry cannot be decoded.
    #[error(
        "this node's mesh state is damaged (entry {key}): remove it, and the node joins again; its pods keep \
         their addresses"
    )]
    Damaged { key: String },
    /// A required entry is missing.
    #[error("this node's mesh state has no entry {key}: remove it, and the node joins again")]
    Missing { key: &'static str },
}

/// Encodes a value for the disk, preceded by the format version.
pub(crate) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    // Serializing numbers and strings cannot fail.
    let body = postcard::to_vec(value).unwrap_or_default();
    [[VERSION].as_slice(), &body].concat()
}

fn decode<T: DeserializeOwned>(key: &str, bytes: &[u8]) -> Result<T, SavedError> {
    match bytes {
        [VERSION, body @ ..] => {
            postcard::from_bytes(body).map_err(|_| SavedError::Damaged { key: key.into() })
        }
        [version, ..] if *version > VERSION => Err(SavedError::Later { key: key.into() }),
        _ => Err(SavedError::Damaged { key: key.into() }),
    }
}

fn decode_rights(key: &str, bytes: &[u8]) -> Result<Rights, SavedError> {
    match decode::<(Rights, Vec<u16>)>(key, bytes) {
        Ok((rights, lower_homes)) => Ok(Rights { lower_homes, ..rights }),
        Err(_) => decode(key, bytes),
    }
}

/// The wall-clock time at which this node last received a message from another node, or ran as the only node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LastContact {
    pub(crate) ms: u64,
}

/// A wall-clock time. Objects written before it have reached every member, because all members were alive afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Shared {
    pub(crate) ms: u64,
}

impl Shared {
    /// How long an object may take to reach every live member, with an allowance for clocks that differ.
    const SPREADING_MS: u64 = 60_000;

    /// Returns the value for a time at which all members were alive.
    pub(crate) fn as_of(ms: u64) -> Shared {
        Shared { ms: ms.saturating_sub(Shared::SPREADING_MS) }
    }
}

/// The decoded on-disk state.
#[derive(Debug)]
pub(crate) struct Saved {
    pub(crate) charter: Charter,
    pub(crate) rights: Rights,
    pub(crate) facts: Facts,
    pub(crate) versions: Vec<(String, Version)>,
    pub(crate) contacts: Vec<SocketAddr>,
    pub(crate) heard: LastContact,
    pub(crate) shared: Shared,
}

impl Saved {
    /// Decodes the entries. Entries of a kind that this release does not know are skipped.
    pub(crate) fn read(entries: &[(String, Vec<u8>)]) -> Result<Saved, SavedError> {
        let (mut charter, mut rights, mut shared) = (None, None, None);
        let (mut facts, mut versions) = (Facts::default(), Vec::new());
        let (mut contacts, mut heard) = (Vec::new(), LastContact::default());
        for (key, bytes) in entries {
            match key.split_once('/').unwrap_or((key.as_str(), "")) {
                ("charter", "") => charter = Some(decode(key, bytes)?),
                ("ring", "") => rights = Some(decode_rights(key, bytes)?),
                ("map", "") => facts.map = decode(key, bytes)?,
                ("contacts", "") => contacts = decode(key, bytes)?,
                ("heard", "") => heard = decode(key, bytes)?,
                ("shared", "") => shared = Some(decode(key, bytes)?),
                ("life", _) => facts.lives.push(decode(key, bytes)?),
                ("gone", _) => facts.gone.push(decode(key, bytes)?),
                _ => {
                    if let Some(record) = key.strip_prefix(SAVED) {
                        versions.push((record.to_owned(), decode(key, bytes)?));
                    }
                }
            }
        }
        let charter = charter.ok_or(SavedError::Missing { key: "charter" })?;
        let rights = rights.ok_or(SavedError::Missing { key: "ring" })?;
        // Earlier releases did not store the `shared` entry.
        let shared = shared.unwrap_or(Shared::as_of(heard.ms));
        Ok(Saved { charter, rights, facts, versions, contacts, heard, shared })
    }
}
