//! Errors in how a command was typed, and a parser that several commands share.

use tartan_objects::network::Preset;
use thiserror::Error;

/// Words that do not go together; told like any other wrong usage.
#[derive(Debug, Error)]
#[error("{0}")]
pub(crate) struct Usage(pub(crate) String);

/// Reads the name of a network's defaults.
pub(crate) fn preset(word: &str) -> Result<Preset, String> {
    Preset::try_from(word.to_owned()).map_err(|error| error.to_string())
}
