//! Fills the cache with prebuilt programs from conda-forge and Debian.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use tartan_netlab::error::Usage;
use tartan_vm::{Suite, build_once};

use crate::cache::{Cache, Release};
use crate::command::run;
use crate::image::{Image, PLAIN, REGISTRY};

/// The only CoreDNS version that conda-forge has.
pub(crate) const COREDNS: &str = "1.8.4";
/// The etcd version in Debian 13. The API server streams lists only with 3.5.13 or later.
pub(crate) const ETCD: &str = "3.5.16";
/// Shell script that sleeps until SIGTERM. It needs the trap, because a container's first process ignores SIGTERM unless it has
/// a handler (pid_namespaces(7)).
const WAIT: &str = "trap 'exit 0' TERM; while :; do sleep 3600 & wait $!; done";

/// Downloads the releases that the cache lacks.
///
/// # Errors
/// Fails with [`Usage`] if `micromamba` is not installed, and otherwise if a download fails.
pub fn fill(cache: &Cache) -> Result<()> {
    if cache.lacks().is_none() {
        return Ok(());
    }
    prepare(cache)?;
    for release in Release::ALL {
        build_once(&cache.directory(release), &format!("the cache of {release}"), |directory| {
            let work = tempfile::tempdir_in(cache.root())?;
            match release {
                Release::Current => current(work.path(), directory),
                Release::Oldest | Release::FirstWithRules => {
                    let prefix = conda(work.path(), &[&format!("kubernetes-server={}", release.version())])?;
                    take(&prefix.join("bin"), &["kube-apiserver"], &directory.join("bin"))
                }
            }
        })?;
    }
    Ok(())
}

/// Downloads only what tests without kubelets need of the current release.
///
/// # Errors
/// Fails as [`fill`] does.
pub fn api_server(cache: &Cache) -> Result<()> {
    if cache.lacks_api_server(Release::Current).is_none() {
        return Ok(());
    }
    prepare(cache)?;
    build_once(&cache.api_server_directory(), "the cache of the API server", |directory| {
        let work = tempfile::tempdir_in(cache.root())?;
        control_plane(work.path(), &[], directory).map(drop)
    })?;
    Ok(())
}

fn prepare(cache: &Cache) -> Result<()> {
    if run(Command::new("micromamba").arg("--version")).is_err() {
        bail!(Usage(
            "micromamba is needed to download Kubernetes from conda-forge. It is a single program; install it as \
             https://mamba.readthedocs.io/en/latest/installation/micromamba-installation.html describes, and put it in PATH"
                .into()
        ));
    }
    fs::create_dir_all(cache.root()).with_context(|| format!("cannot create {}", cache.root().display()))?;
    Ok(())
}

/// Puts the API server, kubectl and etcd into `directory`. Returns the conda prefix, which also has `more_packages`.
fn control_plane(work: &Path, more_packages: &[&str], directory: &Path) -> Result<PathBuf> {
    let [server, client] =
        ["server", "client"].map(|part| format!("kubernetes-{part}={}", Release::Current.version()));
    let prefix = conda(work, &[&[server.as_str(), client.as_str()], more_packages].concat())?;
    take(&prefix.join("bin"), &["kubectl", "kube-apiserver"], &directory.join("bin"))?;
    Suite::read("trixie", work)?.unpack(&["etcd-server"], &work.join("debian"))?;
    take(&work.join("debian/usr/bin"), &["etcd"], &directory.join("bin"))?;
    Ok(prefix)
}

fn current(work: &Path, directory: &Path) -> Result<()> {
    let version = Release::Current.version();
    let coredns = format!("coredns={COREDNS}");
    let prefix = control_plane(work, &[&coredns, "kubernetes-helm=4", "runc=1.4"], directory)?;
    let debian = work.join("debian");
    // No released Debian has containerd 2.
    Suite::read("sid", work)?.unpack(&["containerd"], &debian)?;
    let (conda, debian, programs) = (prefix.join("bin"), debian.join("usr/bin"), directory.join("bin"));
    take(&conda, &["kubeadm", "kubelet", "helm", "runc"], &programs)?;
    take(&debian, &["containerd", "containerd-shim-runc-v2", "ctr"], &programs)?;
    // This runc needs a newer libseccomp than Debian 12 has.
    take(&prefix.join("lib"), &["libseccomp.so.2"], &directory.join("lib"))?;

    let images = directory.join("images");
    fs::create_dir_all(&images)?;
    let archive = |name: &str| images.join(format!("{name}.tar"));
    let save_system_image = |folder: &Path, name: &str, tag: &str| -> Result<()> {
        let image = Image::new(work)?;
        image.add_program(&folder.join(name))?;
        if name == "kube-proxy" {
            add_firewall_tools(&image)?;
        }
        image.save(&format!("{REGISTRY}/{name}:{tag}"), &[name], &archive(name))
    };
    for name in ["kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy"] {
        save_system_image(&conda, name, &format!("v{version}"))?;
    }
    save_system_image(&debian, "etcd", ETCD)?;
    save_system_image(&conda, "coredns", &format!("v{COREDNS}"))?;
    let plain = Image::new(work)?;
    plain.add_busybox()?;
    plain.save(PLAIN, &["sh", "-c", WAIT], &archive("plain"))
}

/// Adds this machine's `nft` and `iptables`, which kube-proxy runs.
fn add_firewall_tools(image: &Image) -> Result<()> {
    let multi = "xtables-nft-multi";
    for program in ["nft", multi] {
        image.add_program(&Path::new("/usr/sbin").join(program))?;
    }
    for family in ["iptables", "ip6tables"] {
        ["", "-save", "-restore"]
            .iter()
            .try_for_each(|verb| image.link(&format!("{family}{verb}"), multi))?;
    }
    let extensions = format!("/usr/lib/{}-linux-gnu/xtables", std::env::consts::ARCH);
    for entry in fs::read_dir(&extensions).with_context(|| format!("cannot read {extensions}"))? {
        image.add_module(&entry?.path())?;
    }
    Ok(())
}

/// Installs conda packages under `work`, and returns the installation prefix. The package cache is also under `work`, so it is
/// removed with that directory.
fn conda(work: &Path, packages: &[&str]) -> Result<PathBuf> {
    let prefix = work.join("conda");
    let mut command = Command::new("micromamba");
    command.args(["create", "--yes", "--quiet", "--channel=conda-forge", "--prefix"]).arg(&prefix);
    run(command.args(packages).env("CONDA_PKGS_DIRS", work.join("packages")))?;
    Ok(prefix)
}

fn take(from: &Path, files: &[&str], to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for file in files {
        let path = from.join(file);
        fs::copy(&path, to.join(file)).with_context(|| format!("cannot copy {}", path.display()))?;
    }
    Ok(())
}
