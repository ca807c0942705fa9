//! Reads and checks what the user supplies: files, names, and answers to prompts.

pub(crate) mod files;
pub(crate) mod items;
pub(crate) mod kinds;
pub(crate) mod listed_node;
pub(crate) mod manifest;
mod misspelled;
pub(crate) mod prompt;
pub(crate) mod records;
pub(crate) mod suggest;
pub(crate) mod usage;
pub(crate) mod workload;
