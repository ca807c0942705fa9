//! Cleans up the labs and network namespaces of a killed test. They are found by the test's process ID in their names.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;

use anyhow::{Context, Result};

use crate::{machine, run};

/// The directory with one subdirectory of files for each lab.
const LABS: &str = "/run/tartan-lab";
/// The directory of named network namespaces. See ip-netns(8).
const NAMESPACES: &str = "/run/netns";

/// Removes the labs and network namespaces of a test whose process was killed.
///
/// # Errors
/// Fails if a lab or namespace cannot be removed.
pub(crate) fn remove(root: &Path, pid: u32) -> Result<()> {
    let namespaces = names(Path::new(NAMESPACES))?;
    let labs = labs_of(pid, &names(Path::new(LABS))?, &namespaces);
    if !labs.is_empty() {
        let program = machine::target_directory(root)?.join("debug/tartan");
        for lab in labs {
            // Use a separate process group, so that a second Ctrl-C does not interrupt the cleanup.
            run::captured(run::command(&program, root, &["lab", "down", "--name", &lab]).process_group(0))?;
        }
    }
    for name in names(Path::new(NAMESPACES))?.iter().filter(|name| is_scratch(name, pid)) {
        run::captured(run::command("ip", root, &["netns", "delete", name]).process_group(0))?;
    }
    Ok(())
}

/// Returns the names of a directory's entries, or an empty list if the directory does not exist.
fn names(folder: &Path) -> Result<Vec<String>> {
    if !folder.exists() {
        return Ok(Vec::new());
    }
    let entries = fs::read_dir(folder).with_context(|| format!("cannot read {}", folder.display()))?;
    Ok(entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect())
}

/// Returns the labs named `NAME-PID`. They are found by their directories and by their namespaces, `tartan-NAME-PID_PLACE`.
fn labs_of(pid: u32, folders: &[String], namespaces: &[String]) -> BTreeSet<String> {
    let of_namespace = |name: &'_ String| Some(name.strip_prefix("tartan-")?.split_once('_')?.0.to_owned());
    let all = folders.iter().cloned().chain(namespaces.iter().filter_map(of_namespace));
    all.filter(|lab| lab.ends_with(&format!("-{pid}"))).collect()
}

/// Returns true if the test process `pid` created this temporary namespace: `tartan-test-WHAT-PID` or
/// `tartan-test-WHAT-PID-NUMBER`.
fn is_scratch(name: &str, pid: u32) -> bool {
    name.starts_with("tartan-test-") && format!("{name}-").contains(&format!("-{pid}-"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owned(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn labs_are_found_by_folder_and_by_namespace() {
        let folders = owned(&["t-cni-17", "t-cni-117", "mine"]);
        let namespaces = owned(&["tartan-t-down-17_wire", "tartan-t-down-17_n1", "tartan-mine_n1", "other"]);
        assert_eq!(
            labs_of(17, &folders, &namespaces).into_iter().collect::<Vec<_>>(),
            ["t-cni-17", "t-down-17"]
        );
    }

    #[test]
    fn namespaces_of_other_tests_stay() {
        assert!(is_scratch("tartan-test-kernel-17-0", 17));
        assert!(is_scratch("tartan-test-learned-17", 17));
        assert!(!is_scratch("tartan-test-kernel-117-1", 17) && !is_scratch("tartan-test-kernel-1-0", 17));
        assert!(!is_scratch("cni-17-0", 17));
    }
}
