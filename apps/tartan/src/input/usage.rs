//! Errors in how a command was typed, and a parser that several commands share.

use tartan_objects::network::Preset;
use thiserror::Error;

/// An invalid combination of arguments. It is reported like any other usage error.
#[derive(Debug, Error)]
#[error("{0}")]
pub(crate) struct Usage(pub(crate) String);

/// Parses the name of a network preset.
pub(crate) fn preset(word: &str) -> Result<Preset, String> {
    Preset::try_from(word.to_owned()).map_err(|error| error.to_string())
}
