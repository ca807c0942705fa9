//! The machine that a node is on, as its agent is told: all nodes of a lab share the real one.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result};

use crate::names::{LabName, LabNode};

/// Tells an agent its machine, by the variables of hidden flags that releases without them pass over.
pub fn identify(lab: &LabName, node: &LabNode, command: &mut Command) {
    let boots = boots(lab, node);
    for (variable, word) in [
        ("MACHINE_ID", "machine".to_owned()),
        ("PRODUCT_UUID", "product".into()),
        ("BOOT_ID", format!("boot {boots}")),
    ] {
        command.env(format!("TARTAN_{variable}"), format!("{lab}/{node} {word}"));
    }
}

/// Notes that a node's machine was started again.
///
/// # Errors
/// When the file cannot be written.
pub(crate) fn reboot(lab: &LabName, node: &LabNode) -> Result<()> {
    let path = lab.files(node).boots();
    fs::write(&path, (boots(lab, node) + 1).to_string())
        .with_context(|| format!("cannot write {}", path.display()))
}

fn boots(lab: &LabName, node: &LabNode) -> u32 {
    fs::read_to_string(lab.files(node).boots()).ok().and_then(|text| text.parse().ok()).unwrap_or(0)
}
