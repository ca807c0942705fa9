//! What guests are made of, by version: qemu, root file systems and kernels.

use std::ffi::OsStr;
use std::fmt;
use std::fs::{self, File};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use nix::fcntl::{Flock, FlockArg};

use crate::package::{Suite, quiet};

/// The programs that make and run guests, all of one release, with libraries of their own.
const TOOLS: &str = "qemu-system-x86,virtiofsd,lz4,zstd,xz-utils,e2fsprogs,busybox-static,kmod";
/// What a guest's root file system has beside what every Debian has.
const PROGRAMS: &str = "systemd-sysv,dbus,udev,kmod,iproute2,procps,nftables,iputils-ping,libelf1";
/// What a kernel may have as modules, but needs before it sees its disks.
const EARLY: [&str; 4] = ["virtio_pci", "virtio_blk", "virtio_console", "virtiofs"];
/// What every machine with container runtimes has.
const RUNTIMES: &str =
    "containernetworking-plugins,busybox-static,iproute2,nftables,iptables,iputils-ping,procps,docker.io";
/// The release that the tools are of.
const NEWEST: Release = Release::Trixie;

/// A release of Debian.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Release {
    /// Debian 12, with Linux 6.1.
    #[value(name = "12")]
    Bookworm,
    /// Debian 13, with Linux 6.12.
    #[value(name = "13")]
    Trixie,
    /// Debian unstable, for its Docker 28. It has no kernel, so only a [`crate::Machine`] runs it.
    #[value(name = "sid")]
    Sid,
}

impl Release {
    /// The releases that have a kernel.
    pub const ALL: [Release; 2] = [Release::Bookworm, Release::Trixie];

    /// The other container runtimes, and what differs between releases.
    const fn runtimes(self) -> &'static str {
        match self {
            Release::Bookworm => "podman,crun,libelf1",
            Release::Trixie | Release::Sid => {
                "podman,netavark,aardvark-dns,crun,containerd,runc,docker-cli,docker-compose,libelf1t64"
            }
        }
    }

    const fn suite(self) -> &'static str {
        match self {
            Release::Bookworm => "bookworm",
            Release::Trixie => "trixie",
            Release::Sid => "sid",
        }
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Release::Bookworm => "12",
            Release::Trixie => "13",
            Release::Sid => "sid",
        })
    }
}

/// The cache, `~/.cache/tartan-vm`.
#[derive(Debug, Clone)]
pub struct Cache(PathBuf);

impl Cache {
    /// The cache of this user, whether it has anything or not.
    ///
    /// # Errors
    /// When the user has no home.
    pub fn of_user() -> Result<Cache> {
        folder_of_user("tartan-vm").map(Cache)
    }

    /// Whether machines of a release can be started without building anything.
    pub fn has(&self, release: Release) -> bool {
        let parts = [self.tools(), self.root(release), self.kernel(release), self.tree(release)];
        match release {
            Release::Sid => self.tree(release).exists(),
            _ => parts.iter().all(|path| path.exists()),
        }
    }

    /// Builds what a release lacks. Needs root, the first time.
    ///
    /// # Errors
    /// When a package cannot be had.
    pub fn fill(&self, release: Release) -> Result<()> {
        fs::create_dir_all(&self.0).with_context(|| format!("cannot create {}", self.0.display()))?;
        build_once(&self.tree(release), &format!("Debian {release} with container runtimes"), |folder| {
            self.bootstrap(release, "minbase", &format!("{RUNTIMES},{}", release.runtimes()), folder)
        })?;
        if release == Release::Sid {
            return Ok(());
        }
        build_once(&self.tools(), "qemu", |folder| self.bootstrap(NEWEST, "extract", TOOLS, folder))?;
        build_once(&self.root(release), &format!("the files of Debian {release}"), |image| {
            self.build_root(release, PROGRAMS, image)
        })?;
        build_once(&self.kernel(release), &format!("the kernel of Debian {release}"), |folder| {
            self.build_kernel(release, folder)
        })
    }

    /// Returns the folder with a release's files. The number changes whenever the list of packages does.
    pub(crate) fn tree(&self, release: Release) -> PathBuf {
        let version = if release == Release::Trixie { 3 } else { 2 };
        self.0.join(format!("tree-{release}-{version}"))
    }

    /// Copies a release's root file system, for a guest that keeps it.
    ///
    /// # Errors
    /// When there is no room.
    pub fn copy_root(&self, release: Release, to: &Path) -> Result<()> {
        self.copy(&self.root(release), to)
    }

    /// The same with Docker and podman, as services of systemd. The first time it is built, as root, in some minutes.
    ///
    /// # Errors
    /// When a package cannot be had, or there is no room.
    pub fn copy_root_with_runtimes(&self, release: Release, to: &Path) -> Result<()> {
        let image = self.0.join(format!("runtimes-{release}-1.ext4"));
        build_once(&image, &format!("the files of Debian {release} with Docker and podman"), |image| {
            // A kernel of Debian's has AppArmor, for which they load profiles.
            let packages = format!("{PROGRAMS},{RUNTIMES},{},apparmor", release.runtimes());
            self.build_root(release, &packages, image)
        })?;
        self.copy(&image, to)
    }

    fn copy(&self, from: &Path, to: &Path) -> Result<()> {
        quiet("cp", &[OsStr::new("--sparse=always"), from.as_os_str(), to.as_os_str()], &self.0).map(drop)
    }

    /// The words that run a program of the tools with their own libraries.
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

    /// The command of such a program.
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
        self.0.join(format!("root-{release}-2.ext4"))
    }

    /// A folder with `vmlinux`, `modules.ext4` and the modules that come first.
    pub(crate) fn kernel(&self, release: Release) -> PathBuf {
        self.0.join(format!("kernel-{release}-1"))
    }

    /// A tree of packages with all that they depend on.
    fn bootstrap(&self, release: Release, variant: &str, packages: &str, folder: &Path) -> Result<()> {
        let place = tempfile::tempdir_in(&self.0)?;
        Suite::read(NEWEST.suite(), &self.0)?.unpack(&["mmdebstrap"], place.path())?;
        let program = place.path().join("usr/bin/mmdebstrap");
        let sources = Suite::read(release.suite(), &self.0)?.sources()?;
        let (variant, include) = (format!("--variant={variant}"), format!("--include={packages}"));
        // It mounts /dev and /proc in the tree: in namespaces of its own nothing of that is left if it is killed.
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

    /// A root file system with these packages.
    fn build_root(&self, release: Release, packages: &str, image: &Path) -> Result<()> {
        let tree = image.with_extension("tree");
        self.bootstrap(release, "minbase", packages, &tree)?;
        fs::create_dir_all(tree.join("usr/lib/modules"))?;
        prepare(&tree)?;
        self.disk(&tree, image, 2048)
    }

    /// An image with what is in a folder, and some room.
    fn disk(&self, folder: &Path, image: &Path, spare: u64) -> Result<()> {
        let size = quiet("du", &[OsStr::new("-sm"), folder.as_os_str()], &self.0)?;
        let size: u64 = size.split_whitespace().next().context("du says nothing")?.parse()?;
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

    /// The kernel behind its loader, whose header tells where it lies (Documentation/arch/x86/boot.rst): it starts sooner.
    fn unpacked(&self, image: &[u8]) -> Result<Vec<u8>> {
        let number = |at: usize| {
            image.get(at..at + 4).and_then(|bytes| Some(u32::from_le_bytes(bytes.try_into().ok()?)))
        };
        let (offset, length) = number(0x248).zip(number(0x24c)).context("the kernel has no header")?;
        let setup = image.get(0x1f1).copied().filter(|sectors| *sectors > 0).unwrap_or(4);
        let start = (usize::from(setup) + 1) * 512 + offset as usize;
        let packed = image.get(start..start + length as usize - 4).context("the kernel is cut")?;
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

/// The folder of a cache below `~/.cache`, or where `XDG_CACHE_HOME` says.
///
/// # Errors
/// When the user has no home.
pub fn folder_of_user(cache: &str) -> Result<PathBuf> {
    let folder = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let home = || std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".cache"));
    let folder = folder.or_else(home).context("HOME is not set, so there is no place for a cache")?;
    Ok(folder.join(cache))
}

/// Builds a file or folder of a cache unless it is there, or waits for whoever is building it. What is built bears its name
/// only when it is complete.
///
/// # Errors
/// When the build fails, or the cache cannot be written.
pub fn build_once(path: &Path, what: &str, build: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    if path.exists() {
        return Ok(());
    }
    // Names contain versions, whose last part is no extension.
    let mut lock = path.as_os_str().to_owned();
    lock.push(".lock");
    let _lock = Flock::lock(File::create(lock)?, FlockArg::LockExclusive).map_err(|(_, error)| error)?;
    if path.exists() {
        return Ok(());
    }
    eprintln!("building {what}, once");
    let place = tempfile::tempdir_in(path.parent().context("a cache is a folder")?)?;
    // Programs of other users read it.
    fs::set_permissions(place.path(), fs::Permissions::from_mode(0o755))?;
    let made = place.path().join("it");
    build(&made).with_context(|| format!("cannot build {what}"))?;
    Ok(fs::rename(made, path)?)
}

/// Makes a tree of packages a machine that has been started before, without what no test needs.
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
        // Else systemd puts users and caches of the packages in order.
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

/// The first entry of a folder whose name begins so.
fn entry_named(folder: &Path, begins: &str) -> Result<PathBuf> {
    let entries = fs::read_dir(folder).with_context(|| format!("cannot read {}", folder.display()))?;
    let mut entries = entries.filter_map(Result::ok).map(|entry| entry.path());
    let is_it =
        |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(begins));
    entries.find(is_it).with_context(|| format!("there is no {begins}… in {}", folder.display()))
}

/// The modules that come first, each behind those that it needs, by `modules.dep`.
fn early(dependencies: &str) -> Vec<&str> {
    let mut order: Vec<&str> = Vec::new();
    for name in EARLY {
        let file = format!("/{name}.ko");
        let line = dependencies
            .lines()
            .find_map(|line| line.split_once(':').filter(|(module, _)| module.ends_with(&file)));
        // What is missing is built in.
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
    fn modules_come_behind_those_that_they_need() {
        let text = "k/virtio_blk.ko: k/virtio.ko k/ring.ko\nk/virtio.ko: k/ring.ko\nk/virtio_pci.ko: k/ring.ko\nk/x.ko:\n";
        assert_eq!(early(text), ["k/ring.ko", "k/virtio_pci.ko", "k/virtio.ko", "k/virtio_blk.ko"]);
    }
}
