//! Installs Tartan as users do: with the project's container image and the manifest that `tartan manifest` prints.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tartan_netlab::error::Usage;
use tartan_netlab::parallel;

use super::Cluster;
use crate::command::{feed, run};
use crate::image::REGISTRY;
use crate::node::Node;

/// The namespace that agents run in.
pub const NAMESPACE: &str = "tartan-system";
/// Environment variable with the path of the image archive. By default, the archive is found in `image/` next to the programs.
const IMAGE_VARIABLE: &str = "TARTAN_IMAGE";
/// How long to retry objects whose CRD was just created. `POLL_INTERVAL` is the delay between attempts.
const CRD_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the installer's Job may take after the agents are ready.
const INSTALLER_TIMEOUT: Duration = Duration::from_secs(90);

impl Cluster {
    /// Installs Tartan, and waits until pods can run. `flags` are passed to `tartan manifest`.
    ///
    /// # Errors
    /// Fails with [`Usage`] if the image is not built, and otherwise if an object is rejected or a node does not become ready.
    pub fn install(&self, flags: &[&str]) -> Result<()> {
        let manifest = self.manifest(flags)?;
        self.load_image(&manifest)?;
        self.apply(&manifest)?;
        self.wait_for_network().with_context(|| {
            let list = |kind: &str| self.kubectl(&["get", kind, "--all-namespaces", "--output=wide"]);
            let lists = ["pods", "events"].map(|kind| list(kind).unwrap_or_default());
            format!("the nodes did not become ready:\n{}", lists.join("\n"))
        })
    }

    /// Returns the output of `tartan manifest` for these flags.
    ///
    /// # Errors
    /// Fails with `tartan`'s stderr if the command fails.
    pub fn manifest(&self, flags: &[&str]) -> Result<String> {
        manifest(flags)
    }

    /// Applies objects with `kubectl`. Retries while their kind is unknown, because a CRD in the same manifest takes a moment
    /// to be served.
    ///
    /// # Errors
    /// Fails with `kubectl`'s message if an object is rejected.
    pub fn apply(&self, objects: &str) -> Result<()> {
        let deadline = Instant::now() + CRD_TIMEOUT;
        loop {
            match feed(&mut self.control().kubectl(&["apply", "--filename=-"]), objects) {
                Err(refusal)
                    if refusal.to_string().contains("no matches for kind") && Instant::now() < deadline =>
                {
                    sleep(POLL_INTERVAL);
                }
                outcome => return outcome,
            }
        }
    }

    /// Waits until all agents and nodes are ready, and the installer has finished.
    ///
    /// # Errors
    /// Fails on timeout.
    pub fn wait_for_network(&self) -> Result<()> {
        let sets = self.kubectl(&["get", "daemonsets", "--namespace", NAMESPACE, "--output=name"])?;
        for agents in sets.lines() {
            self.kubectl(&["rollout", "status", agents, "--namespace", NAMESPACE, "--timeout=120s"])?;
        }
        self.kubectl(&["wait", "--for=condition=Ready", "nodes", "--all", "--timeout=60s"])?;
        self.wait_for_installer()
    }

    /// Waits until the installer has applied the manifest's settings, after which its Job is deleted.
    ///
    /// # Errors
    /// Fails on timeout.
    pub fn wait_for_installer(&self) -> Result<()> {
        let deadline = Instant::now() + INSTALLER_TIMEOUT;
        while self
            .kubectl(&["get", "jobs", "--namespace", NAMESPACE, "--output=name"])?
            .contains("installer-")
        {
            anyhow::ensure!(Instant::now() < deadline, "the installer did not finish in time");
            sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Loads Tartan's image on all nodes, and tags it with the image names used in `manifest`.
    ///
    /// # Errors
    /// Fails with [`Usage`] if the image is not built.
    pub fn load_image(&self, manifest: &str) -> Result<()> {
        let wanted: BTreeSet<String> = manifest.lines().filter_map(image_in).collect();
        let (archive, nodes) = (image_archive()?, self.all_nodes());
        parallel::each(nodes.clone(), nodes.len(), |node| load(&node, &archive, &wanted))
    }
}

pub(crate) fn manifest(flags: &[&str]) -> Result<String> {
    run(Command::new(crate::programs()?.join("tartan")).arg("manifest").args(flags))
}

fn load(node: &Node, archive: &Path, wanted: &BTreeSet<String>) -> Result<()> {
    if wanted.is_subset(&node.images()?) {
        return Ok(());
    }
    let before = node.images()?;
    node.import(archive)?;
    let after = node.images()?;
    let imported =
        after.difference(&before).next().or_else(|| after.iter().find(|name| !name.starts_with(REGISTRY)));
    let imported = imported.with_context(|| format!("{} has no image", archive.display()))?;
    wanted.difference(&after).try_for_each(|name| node.tag(imported, name))
}

/// Returns the path of the image archive: `$TARTAN_IMAGE`, or else the most recently built one.
pub(crate) fn image_archive() -> Result<PathBuf> {
    if let Some(archive) = std::env::var_os(IMAGE_VARIABLE) {
        return Ok(archive.into());
    }
    let folder = crate::programs()?.join("image");
    let files = fs::read_dir(&folder).into_iter().flatten().flatten().map(|file| file.path());
    let is_image = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with("tartan-") && name.contains("image") && name.ends_with(".tar")
    };
    let built = |path: &PathBuf| path.metadata().and_then(|file| file.modified()).ok();
    files.filter(is_image).max_by_key(built).with_context(|| {
        let to = folder.display();
        Usage(format!("there is no image of Tartan in {to}; build it: cargo xtask image --to {to}"))
    })
}

/// Returns the fully qualified image name from an `image:` line of a manifest, or None for any other line.
fn image_in(line: &str) -> Option<String> {
    let name = line.trim_start_matches([' ', '-']).strip_prefix("image:")?.trim().trim_matches(['"', '\'']);
    let registry = name.split_once('/').map(|(first, _)| first);
    let has_registry = registry.is_some_and(|first| first.contains(['.', ':']) || first == "localhost");
    let prefix = match registry {
        _ if has_registry => "",
        Some(_) => "docker.io/",
        None => "docker.io/library/",
    };
    let has_tag = name.rsplit('/').next().is_some_and(|last| last.contains([':', '@']));
    Some(format!("{prefix}{name}{}", if has_tag { "" } else { ":latest" }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_are_named_in_full() {
        for (line, name) in [
            ("        image: tartan:0.1.0", "docker.io/library/tartan:0.1.0"),
            ("      - image: \"tartan.dev/tartan\"", "tartan.dev/tartan:latest"),
            ("  image: localhost:5000/a/b:1", "localhost:5000/a/b:1"),
            ("  image: a/b@sha256:0", "docker.io/a/b@sha256:0"),
        ] {
            assert_eq!(image_in(line).as_deref(), Some(name));
        }
        assert_eq!(image_in("  imagePullPolicy: Never"), None);
    }
}
