//! Builds the Go test program, and the programs that run in the tests' pods.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use serde::Deserialize;

use crate::cache::Release;
use crate::command::run;

/// The program and the image of one conntrack test.
pub(super) const INVALID_SEGMENT_SERVER: &str = "regression-issue-74839";
/// Kubernetes' packages compile much faster without optimization and debug information.
const BUILD_FLAGS: [&str; 4] = [
    "-buildvcs=false",
    "-gcflags=all=-dwarf=false",
    "-gcflags=k8s.io/...=-dwarf=false -N -l",
    "-ldflags=-s -w",
];

/// The built suites.
pub(super) struct Suites {
    folder: PathBuf,
    catalog: Catalog,
    description: String,
}

#[derive(Deserialize)]
struct Catalog {
    tests: Vec<String>,
    images: Vec<String>,
}

impl Suites {
    /// Builds the programs of the Go module into `folder`.
    pub(super) fn build(module: &Path, folder: &Path) -> Result<Suites> {
        fs::create_dir_all(folder).with_context(|| format!("cannot create {}", folder.display()))?;
        println!("building the suites, which takes several minutes the first time");
        compile(go(module).args(["test", "-c", "-vet=off"]), "./suites", folder)?;
        let server = format!("k8s.io/kubernetes/test/images/{INVALID_SEGMENT_SERVER}");
        compile(go(module).arg("build"), &server, folder)?;

        let versions =
            run(go(module).args(["list", "-m", "k8s.io/kubernetes", "sigs.k8s.io/network-policy-api"]))?;
        let versions = versions.trim().replace('\n', " and ");
        let mut description = format!("The tests of {versions}, on {}.", Release::Current);
        let mut agnhost = go(module);
        if !has_sctp_sockets() {
            agnhost.env("GOWORK", module.join("sctp.work"));
            description += " This kernel has no SCTP sockets, so the pods used a stand-in on raw sockets.";
        }
        compile(agnhost.arg("build"), "./agnhost", folder)?;

        let file = tempfile::NamedTempFile::new()?;
        let mut list = Command::new(folder.join("suites.test"));
        run(list.env_clear().args(["-test.run=TestCatalog", "-result"]).arg(file.path()))?;
        let mut catalog: Catalog = serde_json::from_slice(&fs::read(file.path())?)?;
        catalog.tests.sort();
        catalog.images.sort();
        catalog.images.dedup();
        Ok(Suites { folder: folder.to_owned(), catalog, description })
    }

    pub(super) fn tests(&self) -> &[String] {
        &self.catalog.tests
    }

    /// Returns the full names of the images that the tests' pods use.
    pub(super) fn images(&self) -> &[String] {
        &self.catalog.images
    }

    /// Returns the versions, and names the stand-in for SCTP if it is used.
    pub(super) fn description(&self) -> &str {
        &self.description
    }

    pub(super) fn program(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    /// Returns the command that runs one test, and writes its outcome to the file `result`.
    pub(super) fn command(&self, test: &str, result: &Path, timeout: Duration) -> Command {
        let function = if is_cluster_policy(test) { "TestClusterNetworkPolicy" } else { "TestSigNetwork" };
        let mut command = Command::new(self.program("suites.test"));
        command.args(["-test.v", "-test.run", function, "-case", test, "-result"]).arg(result);
        command.args(["-provider=skeleton", "-ginkgo.v", "-ginkgo.no-color", "-ginkgo.silence-skips"]);
        command.arg(format!("-ginkgo.timeout={}s", timeout.as_secs()));
        command
    }
}

/// Returns true for a test of the ClusterNetworkPolicy suite.
pub(super) fn is_cluster_policy(test: &str) -> bool {
    test.starts_with("[ClusterNetworkPolicy]")
}

fn go(module: &Path) -> Command {
    let mut command = Command::new("go");
    command.current_dir(module).env("CGO_ENABLED", "0").env("GOWORK", "off");
    command
}

fn compile(go: &mut Command, package: &str, folder: &Path) -> Result<()> {
    let status =
        go.args(BUILD_FLAGS).arg("-o").arg(folder).arg(package).status().context("cannot start go")?;
    ensure!(status.success(), "Go cannot build {package}");
    Ok(())
}

fn has_sctp_sockets() -> bool {
    socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, SockProtocol::Sctp).is_ok()
}
