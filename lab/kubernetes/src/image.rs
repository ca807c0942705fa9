//! Builds container images from files of this machine, because nodes cannot reach a registry.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::json;
use tempfile::TempDir;

use crate::command::run;

/// The registry in the names of all these images.
pub(crate) const REGISTRY: &str = "tartan.test";
/// A busybox image that sleeps until it is stopped. It also serves as the sandbox (pause) image.
pub const PLAIN: &str = "tartan.test/plain:1";
/// The directory for programs in an image. kubeadm expects kube-proxy here.
const PROGRAMS: &str = "usr/local/bin";

/// An image with one layer that is being assembled.
pub(crate) struct Image {
    work: TempDir,
}

/// A name for an image's layer, with the command that its containers run by default.
pub(crate) struct Variant<'a> {
    pub(crate) name: &'a str,
    pub(crate) entrypoint: &'a [&'a str],
    pub(crate) arguments: &'a [&'a str],
}

impl Image {
    /// Creates an image that contains only the C library and its loader. They are always included, because `ldd` misses that
    /// some Go programs need them.
    pub(crate) fn new(parent: &Path) -> Result<Image> {
        let image = Image { work: tempfile::tempdir_in(parent)? };
        for directory in [PROGRAMS, "tmp", "etc"] {
            fs::create_dir_all(image.root().join(directory))?;
        }
        symlink(PROGRAMS, image.root().join("bin"))?;
        image.add_libraries(Path::new("/bin/true"))?;
        Ok(image)
    }

    /// Adds a program to the image's `PATH`, with the libraries that it needs.
    pub(crate) fn add_program(&self, program: &Path) -> Result<()> {
        self.copy(program, &Path::new(PROGRAMS).join(program.file_name().context("no file name")?))?;
        self.add_libraries(program)
    }

    /// Adds a library that a program loads at run time, together with its own dependencies.
    pub(crate) fn add_module(&self, module: &Path) -> Result<()> {
        self.add_file(module)?;
        self.add_libraries(module)
    }

    /// Adds a file at the path that it has on this machine.
    fn add_file(&self, file: &Path) -> Result<()> {
        self.copy(file, file.strip_prefix("/")?)
    }

    /// Adds the symbolic link `name` to a program in the image.
    pub(crate) fn link(&self, name: &str, program: &str) -> Result<()> {
        Ok(symlink(program, self.root().join(PROGRAMS).join(name))?)
    }

    /// Adds the files of an archive that [`Image::save`] wrote.
    pub(crate) fn add_image(&self, archive: &Path) -> Result<()> {
        let work = self.work.path();
        run(Command::new("tar")
            .current_dir(work)
            .args(["--extract", "--file"])
            .arg(archive)
            .arg("layer.tar"))?;
        run(Command::new("tar").current_dir(self.root()).args(["--extract", "--file=../layer.tar"])).map(drop)
    }

    /// Adds BusyBox, with a link for each of its commands that the image does not have yet.
    pub(crate) fn add_busybox(&self) -> Result<()> {
        self.add_program(Path::new("/bin/busybox"))?;
        for name in run(Command::new("/bin/busybox").arg("--list"))?.lines() {
            if !self.root().join(PROGRAMS).join(name).exists() {
                self.link(name, "busybox")?;
            }
        }
        Ok(())
    }

    /// Writes the image in the format of `docker save`.
    pub(crate) fn save(self, name: &str, entrypoint: &[&str], archive: &Path) -> Result<()> {
        self.save_variants(&[Variant { name, entrypoint, arguments: &[] }], archive)
    }

    /// Writes one archive with an image for each variant.
    pub(crate) fn save_variants(self, variants: &[Variant], archive: &Path) -> Result<()> {
        let work = self.work.path();
        let tar = |archive: &Path, names: &[&str]| {
            let mut command = Command::new("tar");
            command.current_dir(work).args(["--owner=0", "--group=0", "--create", "--file"]);
            run(command.arg(archive).args(names))
        };
        tar(Path::new("layer.tar"), &["--directory=root", "."])?;
        let sum = run(Command::new("sha256sum").arg(work.join("layer.tar")))?;
        let layer = sum.split_whitespace().next().context("sha256sum printed nothing")?;
        fs::create_dir(work.join("configs"))?;
        let mut manifest = Vec::new();
        for (index, Variant { name, entrypoint, arguments }) in variants.iter().enumerate() {
            let config = json!({
                "architecture": architecture(),
                "os": "linux",
                "config": {"Entrypoint": entrypoint, "Cmd": arguments, "Env": [format!("PATH=/{PROGRAMS}")]},
                "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{layer}")]},
            });
            let file = format!("configs/{index}.json");
            fs::write(work.join(&file), config.to_string())?;
            manifest.push(json!({"Config": file, "RepoTags": [name], "Layers": ["layer.tar"]}));
        }
        fs::write(work.join("manifest.json"), serde_json::to_vec(&manifest)?)?;
        tar(archive, &["manifest.json", "configs", "layer.tar"]).map(drop)
    }

    fn add_libraries(&self, program: &Path) -> Result<()> {
        // `ldd` fails for a static program.
        let listed = run(Command::new("ldd").arg(program)).unwrap_or_default();
        for line in listed.lines() {
            match line.split_whitespace().collect::<Vec<_>>().as_slice() {
                [loader, ..] if loader.starts_with('/') => self.add_file(Path::new(loader))?,
                [name, "=>", path, ..] => self.copy(Path::new(path), &Path::new("usr/lib").join(name))?,
                _ => {}
            }
        }
        Ok(())
    }

    fn copy(&self, from: &Path, to: &Path) -> Result<()> {
        let to = self.root().join(to);
        fs::create_dir_all(to.parent().context("no directory")?)?;
        fs::copy(from, to).map(drop).with_context(|| format!("cannot copy {}", from.display()))
    }

    /// Returns the directory that becomes the image's root.
    pub(crate) fn root(&self) -> PathBuf {
        self.work.path().join("root")
    }
}

/// Returns Go's name for this machine's architecture.
fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}
