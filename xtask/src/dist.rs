//! `cargo xtask dist`: a Debian package, and an archive of static programs for other systems.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};

use crate::run;

const EXAMPLES: &str = "\
Examples:
  cargo xtask dist --only package && apt install ./target/dist/tartan_*.deb
  cargo xtask dist --programs target/debug     only the package, of programs that are built";

/// The programs, and where they go.
const PROGRAMS: [(&str, &str); 3] =
    [("tartand", "usr/sbin"), ("tartan", "usr/bin"), ("tartan-cni", "usr/lib/cni")];
/// How they are built.
const BUILD: [&str; 5] =
    ["build", "--release", "--package=tartan", "--package=tartand", "--package=tartan-cni"];
/// Other files: where they come from below `deploy`, and where they go.
const FILES: [(&str, &str); 9] = [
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
/// Other names of programs, and what they lead to: kubectl and podman find their plugins by them.
const LINKS: [(&str, &str); 2] =
    [("usr/bin/kubectl-tartan", "tartan"), ("usr/lib/tartan/netavark/tartan", "/usr/lib/cni/tartan-cni")];
/// Where shells look for completions.
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "usr/share/bash-completion/completions/tartan"),
    ("zsh", "usr/share/zsh/vendor-completions/_tartan"),
    ("fish", "usr/share/fish/vendor_completions.d/tartan.fish"),
];
/// What dpkg runs.
const SCRIPTS: [&str; 4] = ["preinst", "postinst", "prerm", "postrm"];

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    /// Pack the programs of this folder, and build nothing.
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Build only one of the two.
    #[arg(long, value_name = "WHAT", conflicts_with = "programs")]
    only: Option<Product>,
    /// Where the packages go; without it, target/dist.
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
/// When the build fails, or dpkg-deb is missing.
pub(crate) fn run(root: &Path, options: &Options) -> Result<()> {
    let to = options.to.clone().unwrap_or_else(|| root.join("target/dist"));
    fs::create_dir_all(&to)?;
    // Programs that are started for it run in other folders.
    let to = fs::canonicalize(to)?;
    // Compressing the tests' programs takes longer than testing them.
    if let Some(programs) = &options.programs {
        return package(root, programs, &to, "-Znone");
    }
    if options.only != Some(Product::Archive) {
        run::shown(&mut run::cargo(root, &BUILD))?;
        package(root, &root.join("target/release"), &to, "-Zxz")?;
    }
    if options.only != Some(Product::Package) {
        archive(root, &to)?;
    }
    Ok(())
}

/// Builds programs that need no libraries, and returns their folder.
///
/// # Errors
/// When the build fails.
pub(crate) fn build_static(root: &Path) -> Result<PathBuf> {
    // From Debian 13 on libelf needs zstd, which nobody else links.
    let libelf = run::captured(&mut run::command("pkg-config", root, &["--static", "--libs", "libelf"]))?;
    let zstd: &[&str] = if libelf.contains("-lzstd") { &["-l", "zstd"] } else { &[] };
    let (built, programs) = (root.join("target/release"), root.join("target/static"));
    for (program, _) in PROGRAMS {
        let name = format!("static-{program}");
        let link = ["rustc", "--release", "--package=tartan-static", "--bin", &name];
        run::shown(run::cargo(root, &link).args(["--", "-C", "target-feature=+crt-static"]).args(zstd))?;
        copy(&built.join(name), &programs.join(program), 0o755)?;
    }
    Ok(programs)
}

fn package(root: &Path, programs: &Path, to: &Path, compression: &str) -> Result<()> {
    let architecture = run::captured(&mut run::command("dpkg", root, &["--print-architecture"]))?;
    let architecture = architecture.trim();
    let version = env!("CARGO_PKG_VERSION");
    let tree = tempfile::tempdir_in(to)?;
    let tree = tree.path();
    fs::set_permissions(tree, fs::Permissions::from_mode(0o755))?;
    fill(root, programs, tree)?;
    for script in SCRIPTS {
        copy(&root.join("deploy/debian").join(script), &tree.join("DEBIAN").join(script), 0o755)?;
    }
    // The files that an upgrade leaves as the administrator has changed them.
    copy(&root.join("deploy/debian/conffiles"), &tree.join("DEBIAN/conffiles"), 0o644)?;
    let template = fs::read_to_string(root.join("deploy/debian/control"))?;
    let control = template
        .replace("@VERSION@", version)
        .replace("@ARCH@", architecture)
        .replace("@LIBC@", &libc(root)?);
    fs::write(tree.join("DEBIAN/control"), control)?;
    let package = to.join(format!("tartan_{version}_{architecture}.deb"));
    let words = ["--build", "--root-owner-group", compression, text(tree)?, text(&package)?];
    run::shown(&mut run::command("dpkg-deb", root, &words))
}

/// Packs programs that need no libraries. Only files, no folders: tar would replace a link such as /usr/sbin by a folder.
fn archive(root: &Path, to: &Path) -> Result<()> {
    let programs = build_static(root)?;
    let tree = tempfile::tempdir_in(to)?;
    let tree = tree.path();
    fill(root, &programs, tree)?;
    // The package does that when it is installed.
    fs::create_dir_all(tree.join("opt/cni/bin"))?;
    symlink("/usr/lib/cni/tartan-cni", tree.join("opt/cni/bin/tartan-cni"))?;
    let files = run::captured(&mut run::command("find", tree, &[".", "!", "-type", "d"]))?;
    let list = to.join("files");
    fs::write(&list, files)?;
    let archive =
        to.join(format!("tartan-{}-linux-{}.tar.gz", env!("CARGO_PKG_VERSION"), std::env::consts::ARCH));
    let words = ["--owner=0", "--group=0", "-czf", text(&archive)?, "-T", text(&list)?];
    let packed = run::shown(&mut run::command("tar", tree, &words));
    fs::remove_file(&list)?;
    packed
}

/// Puts everything in its place.
fn fill(root: &Path, programs: &Path, tree: &Path) -> Result<()> {
    for (program, folder) in PROGRAMS {
        let to = tree.join(folder).join(program);
        copy(&programs.join(program), &to, 0o755)?;
        run::captured(&mut run::command("strip", root, &[text(&to)?]))?;
    }
    for (from, to) in FILES {
        copy(&root.join("deploy").join(from), &tree.join(to), 0o644)?;
    }
    // Debian Policy 12.5, and section 4 of the license, want it beside the programs.
    copy(&root.join("LICENSE"), &tree.join("usr/share/doc/tartan/copyright"), 0o644)?;
    // Help texts name these pages.
    let pages = run::captured(&mut run::command("find", root, &["README.md", "docs", "-type", "f"]))?;
    for page in pages.lines() {
        copy(&root.join(page), &tree.join("usr/share/doc/tartan").join(page), 0o644)?;
    }
    for (name, program) in LINKS {
        let name = tree.join(name);
        fs::create_dir_all(name.parent().context("a file is in a folder")?)?;
        symlink(program, name)?;
    }
    let tartan = programs.join("tartan");
    for (shell, to) in COMPLETIONS {
        write(&tree.join(to), &run::captured(&mut run::command(&tartan, root, &["completion", shell]))?)?;
    }
    let manual = tree.join("usr/share/man");
    fs::create_dir_all(manual.join("man1"))?;
    run::captured(&mut run::command(&tartan, root, &["man-pages", text(&manual.join("man1"))?]))?;
    let page = run::captured(&mut run::command(programs.join("tartand"), root, &["--man-page"]))?;
    write(&manual.join("man8/tartand.8"), &page)?;
    run::captured(&mut run::command("gzip", &manual, &["-9nr", "."])).map(drop)
}

/// The version of the C library that the programs were linked with: they need this one or a later one.
fn libc(root: &Path) -> Result<String> {
    let version = run::captured(&mut run::command("dpkg-query", root, &["-Wf", "${Version}", "libc6"]))?;
    Ok(version.split('-').next().unwrap_or_default().to_owned())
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
