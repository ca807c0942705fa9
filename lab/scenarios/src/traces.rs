//! Snapshots of the host's resources, compared before and after a test to detect what a lab leaks.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use tartan_kernel::netns;

use crate::run_command;

/// All resources on the machine that a lab could have created, as pairs of kind and name.
#[derive(Debug, PartialEq, Eq)]
pub struct ResourceSnapshot(BTreeSet<(&'static str, String)>);

impl ResourceSnapshot {
    /// Takes a snapshot of the current resources.
    pub fn now() -> ResourceSnapshot {
        let namespaces =
            netns::list().unwrap_or_default().into_iter().filter(|name| name.starts_with("tartan-"));
        let tables = run_command(std::process::Command::new("nft").args(["list", "tables"])).stdout;
        let mut all: BTreeSet<_> = namespaces.map(|name| ("namespace", name)).collect();
        all.extend(links().map(|link| ("link", link)));
        all.extend(lines("/proc/self/mounts").map(|mount| ("mount", mount)));
        all.extend(processes().map(|process| ("process", process)));
        all.extend(files(Path::new("/run/tartan-lab")).into_iter().map(|file| ("file", file)));
        all.extend(tables.lines().map(|table| ("table", table.to_string())));
        ResourceSnapshot(all)
    }

    /// Asserts that no resource was added or removed since this snapshot.
    #[track_caller]
    pub fn assert_unchanged(&self) {
        let now = ResourceSnapshot::now();
        let more: Vec<_> = now.0.difference(&self.0).collect();
        let less: Vec<_> = self.0.difference(&now.0).collect();
        assert!(more.is_empty() && less.is_empty(), "left behind: {more:#?}\nmissing: {less:#?}");
    }
}

fn lines(path: &str) -> impl Iterator<Item = String> {
    let text = fs::read_to_string(path).unwrap_or_default();
    text.lines().map(str::to_string).collect::<Vec<_>>().into_iter()
}

/// Returns the names of the links in the host's network namespace.
fn links() -> impl Iterator<Item = String> {
    let found = fs::read_dir("/sys/class/net").into_iter().flatten().flatten();
    found.map(|link| link.file_name().to_string_lossy().into_owned())
}

/// Returns the PID and name of each Tartan process. Zombie processes are left out.
fn processes() -> impl Iterator<Item = String> {
    let all = fs::read_dir("/proc").into_iter().flatten().flatten();
    all.filter_map(|process| {
        let stat = fs::read_to_string(process.path().join("stat")).ok()?;
        let (id, rest) = stat.split_once(" (")?;
        let (name, rest) = rest.rsplit_once(") ")?;
        let ours = ["tartan", "tartand", "tartan-cni"].contains(&name) && !rest.starts_with('Z');
        ours.then(|| format!("{id} {name}"))
    })
}

fn files(folder: &Path) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        found.insert(entry.path().display().to_string());
        found.extend(files(&entry.path()));
    }
    found
}
