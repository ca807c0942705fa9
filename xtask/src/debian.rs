//! Finds and installs missing Debian packages.

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, Result, bail};

use crate::{machine, run};

/// Packages needed to build: rusqlite and libbpf-sys compile C code (SQLite, libbpf), and clang compiles the eBPF programs.
pub(crate) const TO_BUILD: &[&str] =
    &["gcc", "libc6-dev", "make", "pkg-config", "clang", "libelf-dev", "zlib1g-dev"];

/// Packages for the tests that need no privileges. The etcd service does not start in a container. Elsewhere,
/// `systemctl disable --now etcd` frees port 2379; no test needs the service. BIRD and FRR check generated configurations.
pub(crate) const TO_TEST: &[&str] = &["git", "etcd-server", "etcd-client", "bird2", "frr"];

/// Packages for the default run's tests in network namespaces.
pub(crate) const FOR_LABS: &[&str] = &[
    "iproute2",
    "nftables",
    "iptables",
    "tcpdump",
    "ethtool",
    "conntrack",
    "strace",
    "procps",
    "curl",
    "iputils-ping",
    "containernetworking-plugins",
    "podman",
    "busybox-static",
    "socat",
];

/// Packages for the tests that are left to `--all`. `prometheus` has promtool.
pub(crate) const FOR_ALL_TESTS: &[&str] = &[
    "wireguard-tools",
    "musl-tools",
    "tmux",
    "chromium",
    "fonts-inter",
    "gobgpd",
    "exabgp",
    "libfaketime",
    "prometheus",
    "dnsmasq-base",
    "haproxy",
    "nginx",
    "unbound",
    "keepalived",
    "radvd",
];

/// The dpkg-query output format. It lists each package twice, because a package may be requested with or without its
/// architecture.
const FORMAT: &str = "-f=${Package} ${Status}\\n${Package}:${Architecture} ${Status}\\n";

/// Installs the missing packages. On a system without dpkg, only prints which packages are needed.
///
/// # Errors
/// Fails if packages are missing and the user is not root, or if apt-get fails.
pub(crate) fn ensure(packages: &[&str]) -> Result<()> {
    if !run::works(&mut run::command("dpkg-query", Path::new("/"), &["--version"])) {
        println!("no dpkg-query: install the equivalents of the Debian packages {}", packages.join(", "));
        return Ok(());
    }
    let missing = missing(packages, &installed(packages)?);
    if missing.is_empty() {
        println!("Debian packages: all installed ({})", packages.join(", "));
        return Ok(());
    }
    install(&missing)
}

/// Installs the packages for building and for every test.
///
/// # Errors
/// Fails as [`ensure`] does.
pub(crate) fn ensure_all() -> Result<()> {
    ensure(&[TO_BUILD, TO_TEST, FOR_LABS, FOR_ALL_TESTS].concat())
}

/// Returns true if dpkg reports that one of the packages is missing.
pub(crate) fn lacks(packages: &[&str]) -> bool {
    installed(packages).is_ok_and(|report| !missing(packages, &report).is_empty())
}

fn install(missing: &[&str]) -> Result<()> {
    let wanted = missing.join(" ");
    if !machine::is_root()? {
        bail!(
            "Debian packages are missing; install them:\n  sudo apt-get update && sudo apt-get install --no-install-recommends {wanted}"
        );
    }
    if std::io::stdin().is_terminal() {
        eprint!("Install the missing Debian packages {wanted}? [Y/n] ");
        let answer = std::io::stdin().lines().next().transpose()?.unwrap_or_else(|| "n".into());
        if !["", "y", "yes"].contains(&answer.trim().to_lowercase().as_str()) {
            bail!("missing Debian packages: {wanted}");
        }
    }
    println!("installing missing Debian packages: {wanted}");
    // An unreachable apt source may not be one that is needed, so try to install anyway.
    if let Err(error) = apt_get(&["update"]) {
        eprintln!("warning: {error:#}; using the present package lists");
    }
    let arguments: Vec<&str> =
        ["install", "-y", "--no-install-recommends"].iter().chain(missing).copied().collect();
    apt_get(&arguments).with_context(|| format!("cannot install {wanted}"))
}

fn apt_get(arguments: &[&str]) -> Result<()> {
    let mut command = run::command("apt-get", Path::new("/"), arguments);
    run::shown(command.env("DEBIAN_FRONTEND", "noninteractive").stdin(Stdio::null()))
}

/// Returns dpkg-query's status lines. Its exit status is ignored, because it is 1 if any package name is unknown.
fn installed(packages: &[&str]) -> Result<String> {
    let mut command = run::command("dpkg-query", Path::new("/"), &["-W", FORMAT]);
    let output = command.args(packages).stderr(Stdio::null()).output().context("cannot start dpkg-query")?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn missing<'a>(packages: &[&'a str], report: &str) -> Vec<&'a str> {
    let there: BTreeSet<&str> =
        report.lines().filter_map(|line| line.strip_suffix(" install ok installed")).collect();
    packages.iter().copied().filter(|package| !there.contains(package)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_and_unknown_packages_are_missing() {
        let report = "gcc install ok installed\nstrace deinstall ok config-files\n";
        assert_eq!(missing(&["gcc", "strace", "nftables"], report), ["strace", "nftables"]);
    }
}
