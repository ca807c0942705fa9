//! `cargo xtask image`: builds an OCI image of the static programs, for Kubernetes.
//!
//! The image is reproducible: identical programs give an identical image. For the file format, see the section "Image Layout"
//! of the OCI Image Format Specification.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use clap::Args;
use serde_json::{Map, Value, json};

use crate::target::{PROGRAMS, Target};
use crate::{dist, run};

const EXAMPLES: &str = "\
Examples:
  cargo xtask image
  ctr --namespace k8s.io images import target/dist/tartan-*-image-*.tar     on each node
  skopeo copy oci-archive:target/dist/… docker://REGISTRY/tartan:VERSION    to a registry";

/// Maximum size of a release's image in bytes. During an upgrade, a node has no agent until it has pulled the new image.
const MAX_SIZE: u64 = 40_000_000;

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    /// Pack the programs in this directory and the libraries that they need, instead of building them.
    #[arg(long, value_name = "DIR")]
    pub(crate) programs: Option<PathBuf>,
    /// The output directory [default: target/dist].
    #[arg(long, value_name = "DIR")]
    pub(crate) to: Option<PathBuf>,
}

/// Builds the programs and packs them into an image.
///
/// # Errors
/// Fails if the build fails or the image is too large.
pub(crate) fn run(root: &Path, options: &Options) -> Result<()> {
    let to = dist::output_directory(root, options.to.as_deref())?;
    match &options.programs {
        // Test clusters use test builds, which are larger than a release.
        Some(programs) => pack(Target::NATIVE, dist::VERSION, programs, &to).map(drop),
        None => pack_release(Target::NATIVE, &Target::NATIVE.build_static(root)?, &to).map(drop),
    }
}

/// Packs the programs of a release, and fails if the image is too large.
pub(crate) fn pack_release(target: Target, programs: &Path, to: &Path) -> Result<PathBuf> {
    let archive = pack(target, dist::VERSION, programs, to)?;
    if fs::metadata(&archive)?.len() > MAX_SIZE {
        bail!("the image is larger than {} MB", MAX_SIZE / 1_000_000);
    }
    Ok(archive)
}

/// Packs the programs in the directory `programs` into an image, and returns the image's path.
pub(crate) fn pack(target: Target, version: &str, programs: &Path, to: &Path) -> Result<PathBuf> {
    let architecture = target.name();
    let tree = tempfile::tempdir_in(to)?;
    let (files, image) = (tree.path().join("files"), tree.path().join("image"));
    for program in PROGRAMS {
        let path = files.join("usr/bin").join(program);
        target.copy_stripped(&programs.join(program), &path)?;
        for (library, in_image) in libraries(&path)? {
            dist::copy(&library, &files.join(in_image.strip_prefix("/")?), 0o755)?;
        }
    }
    let blobs = image.join("blobs/sha256");
    fs::create_dir_all(&blobs)?;
    let layer = tree.path().join("layer.tar");
    tar(&files, &["."], &layer)?;
    let unpacked = digest(&layer)?;
    run::captured(&mut run::command("gzip", to, &["-9n", dist::text(&layer)?]))?;
    let layer = blob(&blobs, &layer.with_extension("tar.gz"), "layer.v1.tar+gzip")?;
    let config = json!({
        "architecture": architecture,
        "os": "linux",
        "config": {"Env": ["PATH=/usr/bin"], "Entrypoint": ["tartand"]},
        "rootfs": {"type": "layers", "diff_ids": [unpacked]},
    });
    let config = json_blob(&blobs, tree.path(), &config, "config.v1+json")?;
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": media_type("manifest.v1+json"),
        "config": config,
        "layers": [layer],
    });
    let mut manifest = json_blob(&blobs, tree.path(), &manifest, "manifest.v1+json")?;
    // containerd takes the image name from the first annotation. Other tools use the second.
    let names = json!({
        "io.containerd.image.name": format!("docker.io/library/tartan:{version}"),
        "org.opencontainers.image.ref.name": version,
    });
    manifest.insert("annotations".into(), names);
    let index =
        json!({"schemaVersion": 2, "mediaType": media_type("index.v1+json"), "manifests": [manifest]});
    fs::write(image.join("index.json"), index.to_string())?;
    fs::write(image.join("oci-layout"), json!({"imageLayoutVersion": "1.0.0"}).to_string())?;
    let archive = to.join(format!("tartan-{version}-image-{architecture}.tar"));
    tar(&image, &["oci-layout", "index.json", "blobs"], &archive)?;
    let size = fs::metadata(&archive)?.len();
    println!("{}: {} kB", archive.display(), size / 1000);
    Ok(archive)
}

/// Returns the dynamic loader and the shared libraries of a program, each with its path in the image. The list is empty for a
/// static program.
fn libraries(program: &Path) -> Result<Vec<(PathBuf, PathBuf)>> {
    // Ignore the exit status: `ldd` fails for a static program.
    let listed = Command::new("ldd").arg(program).output().context("cannot start `ldd`")?;
    let mut libraries = Vec::new();
    for line in String::from_utf8_lossy(&listed.stdout).lines() {
        match line.split_whitespace().collect::<Vec<_>>().as_slice() {
            [loader, ..] if loader.starts_with('/') => libraries.push((loader.into(), loader.into())),
            // The image has no ld.so.cache, so the loader searches only its default directories (ld.so(8)).
            [name, "=>", path, ..] => libraries.push((path.into(), Path::new("/usr/lib").join(name))),
            _ => {}
        }
    }
    Ok(libraries)
}

/// Creates a reproducible tar archive of files in `folder`, with fixed order, timestamps, owners and permissions.
pub(crate) fn tar(folder: &Path, names: &[&str], archive: &Path) -> Result<()> {
    let same = ["--format=ustar", "--sort=name", "--mtime=@0", "--owner=0", "--group=0", "--numeric-owner"];
    let to = ["--mode=u=rwX,go=rX", "--create", "--file", dist::text(archive)?];
    run::captured(&mut run::command("tar", folder, &[same.as_slice(), &to, names].concat())).map(drop)
}

/// Moves a file into the `blobs` directory, and returns its OCI descriptor.
fn blob(blobs: &Path, file: &Path, kind: &str) -> Result<Map<String, Value>> {
    let (digest, size) = (digest(file)?, fs::metadata(file)?.len());
    let name = digest.trim_start_matches("sha256:");
    fs::rename(file, blobs.join(name)).with_context(|| format!("cannot move {}", file.display()))?;
    let fields = [("mediaType", media_type(kind).into()), ("digest", digest.into()), ("size", size.into())];
    Ok(fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect())
}

fn json_blob(blobs: &Path, folder: &Path, value: &Value, kind: &str) -> Result<Map<String, Value>> {
    let file = folder.join("blob");
    fs::write(&file, value.to_string())?;
    blob(blobs, &file, kind)
}

fn digest(file: &Path) -> Result<String> {
    let line = run::captured(&mut run::command("sha256sum", Path::new("/"), &[dist::text(file)?]))?;
    let digest = line.split_whitespace().next().context("sha256sum printed nothing")?;
    Ok(format!("sha256:{digest}"))
}

fn media_type(kind: &str) -> String {
    format!("application/vnd.oci.image.{kind}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_is_reproducible_and_blobs_match_their_digests() {
        let folder = tempfile::tempdir().unwrap();
        let place = |name: &str| folder.path().join(name);
        for program in PROGRAMS {
            dist::copy(Path::new("/bin/true"), &place("programs").join(program), 0o700).unwrap();
        }
        fs::create_dir(place("one")).unwrap();
        fs::create_dir(place("two")).unwrap();
        let image = pack(Target::NATIVE, dist::VERSION, &place("programs"), &place("one")).unwrap();
        let again = pack(Target::NATIVE, dist::VERSION, &place("programs"), &place("two")).unwrap();
        assert_eq!(fs::read(&image).unwrap(), fs::read(again).unwrap());
        assert_eq!(fs::read_dir(place("one")).unwrap().count(), 1);
        fs::create_dir(place("image")).unwrap();
        let words = ["--extract", "--file", dist::text(&image).unwrap()];
        run::captured(&mut run::command("tar", &place("image"), &words)).unwrap();
        let read = |path: PathBuf| serde_json::from_slice::<Value>(&fs::read(path).unwrap()).unwrap();
        let file = |descriptor: &Value| {
            let digest = descriptor["digest"].as_str().unwrap().to_owned();
            let path = place("image/blobs/sha256").join(digest.trim_start_matches("sha256:"));
            assert_eq!(super::digest(&path).unwrap(), digest);
            assert_eq!(fs::metadata(&path).unwrap().len(), descriptor["size"].as_u64().unwrap());
            path
        };
        let manifest = read(file(&read(place("image/index.json"))["manifests"][0]));
        let (config, layer) = (read(file(&manifest["config"])), file(&manifest["layers"][0]));
        assert_eq!(config["rootfs"]["diff_ids"].as_array().unwrap().len(), 1);
        let names =
            run::captured(&mut run::command("tar", Path::new("/"), &["-tzf", dist::text(&layer).unwrap()]));
        let names = names.unwrap();
        assert!(PROGRAMS.iter().all(|name| names.contains(&format!("usr/bin/{name}\n"))), "{names}");
        // The test programs are dynamically linked, so the image must contain libc.
        assert!(names.contains("/libc.so"), "{names}");
    }
}
