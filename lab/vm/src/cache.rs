//! The versioned cache of everything that guests need: QEMU, root file systems and kernels.

use std::ffi::OsStr;
use std::fmt;
use std::fs::{self, File};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use nix::fcntl::{Flock, FlockArg};

use crate::package::{Suite, quiet};

/// Debian packages of the tools that build and run guests. They all come from one release, and use that release's libraries.
const TOOLS: &str = "qemu-system-x86,virtiofsd,lz4,zstd,xz-utils,e2fsprogs,busybox-static,kmod";
/// Packages that a guest's root file system has in addition to Debian's base system.
const PROGRAMS: &str = "systemd-sysv,dbus,udev,kmod,iproute2,procps,nftables,iputils-ping,libelf1";
/// Kernel modules that the initramfs must load before it can access the disks, unless they are built in.
const BOOT_MODULES: [&str; 4] = ["virtio_pci", "virtio_blk", "virtio_console", "virtiofs"];
/// Packages for machines with container runtimes, in every release.
const RUNTIMES: &str =
    "containernetworking-plugins,busybox-static,iproute2,nftables,iptables,iputils-ping,procps,docker.io";
const NEWER_RUNTIMES: &str =
    "podman,netavark,aardvark-dns,crun,containerd,runc,docker-cli,docker-compose,libelf1t64";
const SERVER: &str = "ufw,firewalld,dbus,fail2ban,ipset,openssh-server,caddy,curl";
const BOOTED: &str = "systemd-sysv,dbus,kmod,ifupdown,network-manager,firewalld,ufw,etcd-server";
/// The release that the tools come from.
const NEWEST: Release = Release::Trixie;

/// A release of Debian.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Release {
    /// Debian 11, with Linux 5.10 and nft 0.9.8. Its C library is too old for the test programs, so its kernel boots the files
    /// of Debian 12.
    #[value(name = "11")]
    Bullseye,
    /// Debian 12, with Linux 6.1.
    #[value(name = "12")]
    Bookworm,
    /// Debian 13, with Linux 6.12.
    #[value(name = "13")]
    Trixie,
    /// Debian 13 with firewalls, an SSH server and a reverse proxy. It runs only in Linux namespaces.
    #[value(name = "13-server")]
    TrixieServer,
    /// Debian 13 with systemd, three network managers, firewalls and etcd. It boots only in Linux namespaces.
    #[value(name = "13-booted")]
    TrixieBooted,
    /// Debian unstable, for its Docker 28. It has no kernel, so it runs only in Linux namespaces.
    #[value(name = "sid")]
    Sid,
}

impl Release {
    /// The releases on which the package is tested.
    pub const ALL: [Release; 2] = [Release::Bookworm, Release::Trixie];
    pub const WITH_KERNEL: [Release; 3] = [Release::Bullseye, Release::Bookworm, Release::Trixie];

    /// Returns the packages of a machine with container runtimes.
    fn runtimes(self) -> String {
        match self {
            Release::Bullseye => "nftables".into(),
            Release::Bookworm => format!("{RUNTIMES},podman,crun,libelf1"),
            Release::Trixie | Release::Sid => format!("{RUNTIMES},{NEWER_RUNTIMES}"),
            Release::TrixieServer => format!("{RUNTIMES},{NEWER_RUNTIMES},{SERVER}"),
            Release::TrixieBooted => format!("{RUNTIMES},{NEWER_RUNTIMES},{BOOTED}"),
        }
    }

    /// Returns the release whose files a guest boots.
    const fn of_guest_files(self) -> Release {
        match self {
            Release::Bullseye => Release::Bookworm,
            other => other,
        }
    }

    const fn suite(self) -> &'static str {
        match self {
            Release::Bullseye => "bullseye",
            Release::Bookworm => "bookworm",
            Release::Trixie | Release::TrixieServer | Release::TrixieBooted => "trixie",
            Release::Sid => "sid",
        }
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Release::Bullseye => "11",
            Release::Bookworm => "12",
            Release::Trixie => "13",
            Release::TrixieServer => "13-server",
            Release::TrixieBooted => "13-booted",
            Release::Sid => "sid",
        })
    }
}

/// The cache, `~/.cache/tartan-vm`.
#[derive(Debug, Clone)]
pub struct Cache(PathBuf);

impl Cache {
    /// Returns the current user's cache, which need not exist yet.
    ///
    /// # Errors
    /// Fails if neither `XDG_CACHE_HOME` nor `HOME` is set.
    pub fn of_user() -> Result<Cache> {
        folder_of_user("tartan-vm").map(Cache)
    }

    /// True if machines of this release can start without building anything.
    pub fn has(&self, release: Release) -> bool {
        let parts = [self.tools(), self.root(release), self.kernel(release), self.tree(release)];
        if !Release::WITH_KERNEL.contains(&release) {
            return self.tree(release).exists();
        }
        parts.iter().all(|path| path.exists())
    }

    /// Builds the missing cache entries of a release. Building needs root.
    ///
    /// # Errors
    /// Fails if a package cannot be downloaded or installed.
    pub fn fill(&self, release: Release) -> Result<()> {
        fs::create_dir_all(&self.0).with_context(|| format!("cannot create {}", self.0.display()))?;
        build_once(&self.tree(release), &format!("Debian {release} with container runtimes"), |folder| {
            self.bootstrap(release, "minbase", &release.runtimes(), folder)
        })?;
        if !Release::WITH_KERNEL.contains(&release) {
            return Ok(());
        }
        build_once(&self.tools(), "qemu", |folder| self.bootstrap(NEWEST, "extract", TOOLS, folder))?;
        build_once(&self.root(release), &format!("the files of Debian {release}"), |image| {
            self.build_root(release.of_guest_files(), PROGRAMS, image)
        })?;
        build_once(&self.kernel(release), &format!("the kernel of Debian {release}"), |folder| {
            self.build_kernel(release, folder)
        })
    }

    /// Returns the folder with a release's files. The number changes whenever the list of packages does.
    pub fn tree(&self, release: Release) -> PathBuf {
        let version = if release == Release::Trixie { 3 } else { 2 };
        self.0.join(format!("tree-{release}-{version}"))
    }

    /// Copies a release's root file system image, for a guest with a persistent disk.
    ///
    /// # Errors
    /// Fails if the disk is full.
    pub fn copy_root(&self, release: Release, to: &Path) -> Result<()> {
        self.copy(&self.root(release), to)
    }

    /// Copies a root file system image that has Docker and podman as systemd services. The first call builds the image, which
    /// needs root and takes a few minutes.
    ///
    /// # Errors
    /// Fails if a package cannot be downloaded or installed, or if the disk is full.
    pub fn copy_root_with_runtimes(&self, release: Release, to: &Path) -> Result<()> {
        let image = self.0.join(format!("runtimes-{release}-1.ext4"));
        build_once(&image, &format!("the files of Debian {release} with Docker and podman"), |image| {
            // Debian's kernels enable AppArmor, and the runtimes then load AppArmor profiles.
            let packages = format!("{PROGRAMS},{},apparmor", release.runtimes());
            self.build_root(release, &packages, image)
        })?;
        self.copy(&image, to)
    }

    fn copy(&self, from: &Path, to: &Path) -> Result<()> {
        quiet("cp", &[OsStr::new("--sparse=always"), from.as_os_str(), to.as_os_str()], &self.0).map(drop)
    }

    /// Returns the command line that runs one of the cached tools with the cached dynamic loader and libraries.
    pub(crate) fn tool(&self, program: &str) -> Vec<String> {
        let tree = self.tools().display().to_string();
        let name = program.rsplit('/').next().unwrap_or(program);
        let words = [
            format!("{tree}/usr/lib64/ld-linux-x86-64.so.2"),
            "--library-path".into(),
            format!("{tree}/usr/lib/x86_64-linux-gnu"),
            "--argv0".into(),
            name.into(),
            format!("{tree}/usr/{program}"),
        ];
        words.into()
    }

    /// Returns a [`Command`] that runs one of the cached tools.
    fn command(&self, program: &str) -> Command {
        let mut words = self.tool(program).into_iter();
        let mut command = Command::new(words.next().unwrap_or_default());
        command.args(words);
        command
    }

    pub(crate) fn tools(&self) -> PathBuf {
        self.0.join("tools-1")
    }

    pub(crate) fn root(&self, release: Release) -> PathBuf {
        self.0.join(format!("root-{}-2.ext4", release.of_guest_files()))
    }

    /// Returns the folder with `vmlinux`, `modules.ext4` and the modules that the initramfs loads.
    pub(crate) fn kernel(&self, release: Release) -> PathBuf {
        self.0.join(format!("kernel-{release}-1"))
    }

    /// Installs packages and all their dependencies into `folder`, with mmdebstrap.
    fn bootstrap(&self, release: Release, variant: &str, packages: &str, folder: &Path) -> Result<()> {
        let place = tempfile::tempdir_in(&self.0)?;
        Suite::read(NEWEST.suite(), &self.0)?.unpack(&["mmdebstrap"], place.path())?;
        let program = place.path().join("usr/bin/mmdebstrap");
        let sources = Suite::read(release.suite(), &self.0)?.sources()?;
        let (variant, include) = (format!("--variant={variant}"), format!("--include={packages}"));
        // mmdebstrap mounts /dev and /proc in the tree. Separate namespaces ensure that no mounts remain if it is killed.
        let words = ["--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "perl"];
        let options = [
            "--mode=root",
            &variant,
            &include,
            "--aptopt=Apt::Install-Recommends false",
            "--format=directory",
        ];
        let arguments: Vec<&OsStr> = words
            .iter()
            .map(OsStr::new)
            .chain([program.as_os_str()])
            .chain(options.iter().map(OsStr::new))
            .chain([OsStr::new(release.suite()), folder.as_os_str()])
            .chain(sources.iter().map(OsStr::new))
            .collect();
        quiet("unshare", &arguments, &self.0).map(drop)
    }

    /// Builds a root file system image with these packages.
    fn build_root(&self, release: Release, packages: &str, image: &Path) -> Result<()> {
        let tree = image.with_extension("tree");
        self.bootstrap(release, "minbase", packages, &tree)?;
        fs::create_dir_all(tree.join("usr/lib/modules"))?;
        prepare(&tree)?;
        self.disk(&tree, image, 2048)
    }

    /// Builds an ext4 image from a folder, with `spare` MiB of extra space, and then removes the folder.
    fn disk(&self, folder: &Path, image: &Path, spare: u64) -> Result<()> {
        let size = quiet("du", &[OsStr::new("-sm"), folder.as_os_str()], &self.0)?;
        let size: u64 = size.split_whitespace().next().context("du printed nothing")?.parse()?;
        let size = format!("{}M", size * 5 / 4 + spare);
        let mut command = self.command("sbin/mke2fs");
        command.args(["-q", "-t", "ext4", "-E", "root_owner=0:0", "-d"]);
        command.env("MKE2FS_CONFIG", self.tools().join("etc/mke2fs.conf")).arg(folder).arg(image).arg(size);
        let output = command.output()?;
        if !output.status.success() {
            bail!("mke2fs failed: {}", String::from_utf8_lossy(&output.stderr));
        }
        Ok(fs::remove_dir_all(folder)?)
    }

    fn build_kernel(&self, release: Release, folder: &Path) -> Result<()> {
        let suite = Suite::read(release.suite(), &self.0)?;
        let about =
            suite.apt("apt-cache", &["show", "--no-all-versions", "linux-image-cloud-amd64"], &self.0)?;
        let depends = about.lines().find(|line| line.starts_with("Depends:")).unwrap_or_default();
        let image = depends.split([' ', ',']).find(|word| word.starts_with("linux-image-"));
        let tree = folder.join("tree");
        fs::create_dir_all(&tree)?;
        suite.unpack(&[image.context("there is no kernel in the package lists")?], &tree)?;
        let packed = entry_named(&tree.join("boot"), "vmlinuz-")?;
        fs::write(folder.join("vmlinux"), self.unpacked(&fs::read(packed)?)?)?;
        let lib = if tree.join("usr/lib/modules").exists() { tree.join("usr/lib") } else { tree.join("lib") };
        let modules = lib.join("modules");
        let version = entry_named(&modules, "")?;
        let unpack = "find . -name '*.ko.xz' -exec \"$@\" -d {} +";
        let xz = self.tool("bin/xz");
        let arguments = ["-c", unpack, "sh"].into_iter().chain(xz.iter().map(String::as_str));
        quiet("sh", &arguments.map(OsStr::new).collect::<Vec<_>>(), &modules)?;
        let base = lib.parent().context("modules are in a folder")?;
        let name = version.file_name().context("a kernel has a version")?.to_owned();
        let depmod = self.command("sbin/depmod").arg("-b").args([base.as_os_str(), &name]).output()?;
        if !depmod.status.success() {
            bail!("depmod failed: {}", String::from_utf8_lossy(&depmod.stderr));
        }
        fs::create_dir(folder.join("early"))?;
        for (number, module) in early(&fs::read_to_string(version.join("modules.dep"))?).iter().enumerate() {
            let to = folder.join(format!("early/{number:02}.ko"));
            fs::copy(version.join(module), to).with_context(|| format!("cannot copy {module}"))?;
        }
        self.disk(&modules, &folder.join("modules.ext4"), 16)?;
        Ok(fs::remove_dir_all(tree)?)
    }

    /// Extracts the uncompressed kernel, which boots faster, from a bzImage. The header gives the payload's position
    /// (Documentation/arch/x86/boot.rst).
    fn unpacked(&self, image: &[u8]) -> Result<Vec<u8>> {
        let number = |at: usize| {
            image.get(at..at + 4).and_then(|bytes| Some(u32::from_le_bytes(bytes.try_into().ok()?)))
        };
        let (offset, length) = number(0x248).zip(number(0x24c)).context("the kernel has no header")?;
        let setup = image.get(0x1f1).copied().filter(|sectors| *sectors > 0).unwrap_or(4);
        let start = (usize::from(setup) + 1) * 512 + offset as usize;
        let packed =
            image.get(start..start + length as usize - 4).context("the kernel image is truncated")?;
        let program = if packed.starts_with(&[0x28, 0xb5, 0x2f, 0xfd]) { "bin/zstd" } else { "bin/lz4" };
        let file = tempfile::NamedTempFile::new_in(&self.0)?;
        fs::write(&file, packed)?;
        let output = self.command(program).arg("-dc").stdin(file.reopen()?).output()?;
        if output.stdout.is_empty() {
            bail!("{program}: {}", String::from_utf8_lossy(&output.stderr));
        }
        Ok(output.stdout)
    }
}

/// Returns the folder of the named cache, under `XDG_CACHE_HOME` or `~/.cache`.
///
/// # Errors
/// Fails if neither `XDG_CACHE_HOME` nor `HOME` is set.
pub fn folder_of_user(cache: &str) -> Result<PathBuf> {
    let folder = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let home = || std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".cache"));
    let folder = folder.or_else(home).context("cannot locate the cache: HOME is not set")?;
    Ok(folder.join(cache))
}

/// Builds a cached file or folder unless it exists, or waits for the process that is building it. The result is renamed to
/// `path` only when it is complete.
///
/// # Errors
/// Fails if the build fails or the cache cannot be written.
pub fn build_once(path: &Path, what: &str, build: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    if path.exists() {
        return Ok(());
    }
    // Append the suffix: `with_extension` would replace the last part of a version number in the name.
    let mut lock = path.as_os_str().to_owned();
    lock.push(".lock");
    let _lock = Flock::lock(File::create(lock)?, FlockArg::LockExclusive).map_err(|(_, error)| error)?;
    if path.exists() {
        return Ok(());
    }
    eprintln!("building {what}, once");
    let place = tempfile::tempdir_in(path.parent().context("a cache is a folder")?)?;
    // Processes of other users must be able to read the cache.
    fs::set_permissions(place.path(), fs::Permissions::from_mode(0o755))?;
    let made = place.path().join("it");
    build(&made).with_context(|| format!("cannot build {what}"))?;
    Ok(fs::rename(made, path)?)
}

/// Configures a new root file system so that systemd skips its first-boot setup, and masks units that no test needs.
fn prepare(tree: &Path) -> Result<()> {
    const UNUSED: [&str; 5] = [
        "serial-getty@ttyS0.service",
        "getty@tty1.service",
        "apt-daily.timer",
        "apt-daily-upgrade.timer",
        "systemd-tmpfiles-clean.timer",
    ];
    for (file, text) in [
        ("etc/hosts", "127.0.0.1 localhost\n127.0.1.1 debian\n::1 localhost\n"),
        ("etc/hostname", "debian\n"),
        ("etc/machine-id", "5a1e0c6d9b7f4e2c8d3b6a9f0e1c2d3b\n"),
        // Without these files, systemd runs its post-update jobs at boot, which create users and rebuild caches.
        ("etc/.updated", ""),
        ("var/.updated", ""),
    ] {
        fs::write(tree.join(file), text)?;
    }
    for unit in UNUSED {
        symlink("/dev/null", tree.join("etc/systemd/system").join(unit))?;
    }
    Ok(())
}

/// Returns the first entry of a folder whose name starts with `begins`.
fn entry_named(folder: &Path, begins: &str) -> Result<PathBuf> {
    let entries = fs::read_dir(folder).with_context(|| format!("cannot read {}", folder.display()))?;
    let mut entries = entries.filter_map(Result::ok).map(|entry| entry.path());
    let is_it =
        |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(begins));
    entries.find(is_it).with_context(|| format!("there is no {begins}… in {}", folder.display()))
}

/// Returns the modules of `BOOT_MODULES` in load order, each after its dependencies. `dependencies` is the content of `modules.dep`.
fn early(dependencies: &str) -> Vec<&str> {
    let mut order: Vec<&str> = Vec::new();
    for name in BOOT_MODULES {
        let file = format!("/{name}.ko");
        let line = dependencies
            .lines()
            .find_map(|line| line.split_once(':').filter(|(module, _)| module.ends_with(&file)));
        // A module that is not listed is built into the kernel.
        let Some((module, needs)) = line else { continue };
        for module in needs.split_whitespace().rev().chain([module]) {
            if !order.contains(&module) {
                order.push(module);
            }
        }
    }
    order
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modules_are_ordered_after_their_dependencies() {
        let text = "k/virtio_blk.ko: k/virtio.ko k/ring.ko\nk/virtio.ko: k/ring.ko\nk/virtio_pci.ko: k/ring.ko\nk/x.ko:\n";
        assert_eq!(early(text), ["k/ring.ko", "k/virtio_pci.ko", "k/virtio.ko", "k/virtio_blk.ko"]);
    }
}
