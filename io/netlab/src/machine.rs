//! Gives each lab node its own simulated machine identity, because all nodes share one real machine.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result};

use crate::names::{LabName, LabNode};

/// Sets an agent's machine ID, product UUID and boot ID. Uses the environment variables of hidden flags, because releases
/// without these flags ignore the variables.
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

/// Records a reboot of a node, which changes its boot ID.
///
/// # Errors
/// Fails if the file with the boot count cannot be written.
pub(crate) fn reboot(lab: &LabName, node: &LabNode) -> Result<()> {
    let path = lab.files(node).boots();
    fs::write(&path, (boots(lab, node) + 1).to_string())
        .with_context(|| format!("cannot write {}", path.display()))
}

fn boots(lab: &LabName, node: &LabNode) -> u32 {
    fs::read_to_string(lab.files(node).boots()).ok().and_then(|text| text.parse().ok()).unwrap_or(0)
}
