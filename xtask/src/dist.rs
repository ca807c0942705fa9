//! `cargo xtask dist`: a Debian package, and an archive of static programs for other systems.

mod package;

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};

use crate::run;
use crate::target::Target;

const EXAMPLES: &str = "\
Examples:
  cargo xtask dist --only package && apt install ./target/dist/tartan_*.deb
  cargo xtask dist --programs target/debug     only the package, of programs that are built";

/// The programs and their installation directories.
const PROGRAMS: [(&str, &str); 3] =
    [("tartand", "usr/sbin"), ("tartan", "usr/bin"), ("tartan-cni", "usr/lib/cni")];
/// Other files to install: the source path under `deploy`, and the destination.
const FILES: [(&str, &str); 12] = [
    ("firewall/firewalld.xml", "usr/lib/firewalld/services/tartan.xml"),
    ("firewall/ufw", "etc/ufw/applications.d/tartan"),
    ("systemd/tartand-firewall.service", "usr/lib/systemd/system/tartand-firewall.service"),
    ("systemd/tartand.service", "usr/lib/systemd/system/tartand.service"),
    ("systemd/modules.conf", "usr/lib/modules-load.d/tartan.conf"),
    ("network/NetworkManager.conf", "usr/lib/NetworkManager/conf.d/tartan.conf"),
    ("network/networkd.network", "usr/lib/systemd/network/05-tartan.network"),
    ("network/networkd.conf", "usr/lib/systemd/networkd.conf.d/tartan.conf"),
    ("network/modprobe.conf", "usr/lib/modprobe.d/tartan.conf"),
    ("docker/tartan.spec", "usr/lib/docker/plugins/tartan.spec"),
    ("podman/50-tartan.conf", "etc/containers/containers.conf.d/50-tartan.conf"),
    ("tartand.toml", "usr/share/tartan/tartand.toml"),
];
/// Symbolic links and their targets. kubectl and podman find their plugins by these names.
const LINKS: [(&str, &str); 2] =
    [("usr/bin/kubectl-tartan", "tartan"), ("usr/lib/tartan/netavark/tartan", "/usr/lib/cni/tartan-cni")];
/// The installation path of each shell's completion script.
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "usr/share/bash-completion/completions/tartan"),
    ("zsh", "usr/share/zsh/vendor-completions/_tartan"),
    ("fish", "usr/share/fish/vendor_completions.d/tartan.fish"),
];
/// Documentation to install: the pages that help texts mention, and the pages that those link to.
const PAGES: [&str; 7] =
    ["README.md", "ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", "bench", "docs"];
const DOCUMENTATION: &str = "usr/share/doc/tartan";
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    /// Package the programs in this folder instead of building them.
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Build only the Debian package or only the archive.
    #[arg(long, value_name = "WHAT", conflicts_with = "programs")]
    only: Option<Product>,
    /// Output directory; target/dist if omitted.
    #[arg(long, value_name = "DIR")]
    to: Option<PathBuf>,
}

/// The two products. Both use the same compiled libraries, and only link them differently.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Product {
    /// The Debian package.
    Package,
    /// The archive of static programs.
    Archive,
}

/// Builds the programs and packs them.
///
/// # Errors
/// Fails if the build fails or dpkg-deb is missing.
pub(crate) fn run(root: &Path, options: &Options) -> Result<()> {
    let (to, target) = (output_directory(root, options.to.as_deref())?, Target::NATIVE);
    // Skip compression for prebuilt programs: tests use them, and compressing would take longer than the test.
    if let Some(programs) = &options.programs {
        return Packer { root, target, native: programs, to: &to }.package(programs, "-Znone").map(drop);
    }
    if options.only != Some(Product::Archive) {
        let programs = target.build(root)?;
        Packer { root, target, native: &programs, to: &to }.package(&programs, "-Zxz")?;
    }
    if options.only != Some(Product::Package) {
        let programs = target.build_static(root)?;
        Packer { root, target, native: &programs, to: &to }.archive(&programs)?;
    }
    Ok(())
}

/// Creates the output directory. Returns its absolute path, because the packing tools run in other directories.
pub(crate) fn output_directory(root: &Path, chosen: Option<&Path>) -> Result<PathBuf> {
    let to = chosen.map_or_else(|| root.join("target/dist"), Path::to_owned);
    fs::create_dir_all(&to).with_context(|| format!("cannot create {}", to.display()))?;
    Ok(fs::canonicalize(to)?)
}

/// Packs the programs of one architecture, with their configuration and documentation.
pub(crate) struct Packer<'a> {
    pub(crate) root: &'a Path,
    pub(crate) target: Target,
    /// Programs that run on this machine. They generate the manual pages and completions.
    pub(crate) native: &'a Path,
    /// The output directory.
    pub(crate) to: &'a Path,
}

impl Packer<'_> {
    /// Builds the Debian package, and returns its path. `compression` is a flag of dpkg-deb.
    pub(crate) fn package(&self, programs: &Path, compression: &str) -> Result<PathBuf> {
        let tree = tempfile::tempdir_in(self.to)?;
        self.fill(programs, tree.path())?;
        package::build(self.root, self.target, tree.path(), self.to, compression)
    }

    /// Builds the archive, and returns its path. It lists no directories, because tar would replace a link such as /usr/sbin with one.
    pub(crate) fn archive(&self, programs: &Path) -> Result<PathBuf> {
        let Packer { root, target, to, .. } = *self;
        let tree = tempfile::tempdir_in(to)?;
        let tree = tree.path();
        self.fill(programs, tree)?;
        // Section 4 of the license requires a copy.
        copy(&root.join("LICENSE"), &tree.join(DOCUMENTATION).join("copyright"), 0o644)?;
        // The Debian package creates this link during installation. The archive must contain it.
        fs::create_dir_all(tree.join("opt/cni/bin"))?;
        symlink("/usr/lib/cni/tartan-cni", tree.join("opt/cni/bin/tartan-cni"))?;
        let files = run::captured(&mut run::command("find", tree, &[".", "!", "-type", "d"]))?;
        let list = to.join("files");
        fs::write(&list, files)?;
        let archive = to.join(format!("tartan-{VERSION}-linux-{}.tar.gz", target.cpu));
        let words = ["--owner=0", "--group=0", "-czf", text(&archive)?, "-T", text(&list)?];
        let packed = run::shown(&mut run::command("tar", tree, &words));
        fs::remove_file(&list)?;
        packed.map(|()| archive)
    }

    /// Copies the programs, configuration and documentation to their installation paths under `tree`.
    fn fill(&self, programs: &Path, tree: &Path) -> Result<()> {
        let Packer { root, target, native, .. } = *self;
        for (program, folder) in PROGRAMS {
            target.copy_stripped(&programs.join(program), &tree.join(folder).join(program))?;
        }
        for (from, to) in FILES {
            copy(&root.join("deploy").join(from), &tree.join(to), 0o644)?;
        }
        let pages = run::captured(run::command("find", root, &PAGES).args(["-type", "f"]))?;
        for page in pages.lines() {
            copy(&root.join(page), &tree.join(DOCUMENTATION).join(page), 0o644)?;
        }
        for (name, program) in LINKS {
            let name = tree.join(name);
            fs::create_dir_all(name.parent().context("a file is in a folder")?)?;
            symlink(program, name)?;
        }
        let tartan = native.join("tartan");
        for (shell, to) in COMPLETIONS {
            write(&tree.join(to), &run::captured(&mut run::command(&tartan, root, &["completion", shell]))?)?;
        }
        let manual = tree.join("usr/share/man");
        fs::create_dir_all(manual.join("man1"))?;
        run::captured(&mut run::command(&tartan, root, &["man-pages", text(&manual.join("man1"))?]))?;
        let page = run::captured(&mut run::command(native.join("tartand"), root, &["--man-page"]))?;
        write(&manual.join("man8/tartand.8"), &page)?;
        run::captured(&mut run::command("gzip", &manual, &["-9nr", "."])).map(drop)
    }
}

pub(crate) fn copy(from: &Path, to: &Path, mode: u32) -> Result<()> {
    fs::create_dir_all(to.parent().context("a file is in a folder")?)?;
    fs::copy(from, to).with_context(|| format!("cannot copy {}", from.display()))?;
    Ok(fs::set_permissions(to, fs::Permissions::from_mode(mode))?)
}

fn write(path: &Path, text: &str) -> Result<()> {
    fs::create_dir_all(path.parent().context("a file is in a folder")?)?;
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

pub(crate) fn text(path: &Path) -> Result<&str> {
    path.to_str().context("a path is not UTF-8")
}
