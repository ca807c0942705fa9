//! The cache `~/.cache/tartan-crates`: one set of compiled crates, in the same folders as in `target/debug`.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use nix::fcntl::{Flock, FlockArg};
use nix::sys::statvfs::statvfs;

use crate::{machine, run};

/// The folder of `target/debug` that holds each compiled unit, in `PACKAGE/HASH`.
const UNITS: &str = "build";
/// Name of the cache's description file, which holds the cache key, the file count and the total size.
const ABOUT: &str = "about";
/// Disk space in bytes that the cache must leave free for builds and tests.
const RESERVE: u64 = 20_000_000_000;

/// The cache of one user.
pub(super) struct Cache {
    folder: PathBuf,
    /// The output of `cc --version`. Some crates contain C code, and cargo does not detect a change of the C compiler.
    compiler: String,
    /// Disk space in bytes that must stay free.
    reserve: u64,
}

/// The number and total size of the crates that were restored or saved.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Amount {
    crates: usize,
    bytes: u64,
}

/// The files of compiled crates, in `target/debug` or in the cache.
struct CrateFiles<'a> {
    folder: &'a Path,
    /// Sorted, so that the same crates have the same key.
    files: Vec<PathBuf>,
    bytes: u64,
}

impl Cache {
    /// Returns the cache of this user, which need not exist.
    ///
    /// # Errors
    /// Fails if there is no C compiler or no home directory.
    pub(super) fn of_user() -> Result<Cache> {
        let compiler = run::captured(&mut run::command("cc", Path::new("/"), &["--version"]))?;
        Ok(Cache { folder: machine::cache("tartan-crates")?, compiler, reserve: RESERVE })
    }

    /// Creates `target/debug` from the cached crates. Does nothing if that folder exists or the cache is empty.
    ///
    /// # Errors
    /// Fails if the cached crates cannot be copied or are damaged. Damaged crates are removed from the cache.
    pub(super) fn restore(&self, debug: &Path) -> Result<Option<Amount>> {
        if debug.exists() {
            return Ok(None);
        }
        let _lock = self.lock()?;
        let kept = self.kept();
        if !kept.exists() {
            return Ok(None);
        }
        match self.checked(&kept) {
            Ok(crates) => {
                make(debug, |new| crates.copy(new))?;
                Ok(Some(crates.amount()))
            }
            Err(error) => {
                remove(&kept)?;
                Err(error.context("emptied the cache"))
            }
        }
    }

    /// Replaces the cached crates with these units of `target/debug`. Does nothing if they are the same.
    ///
    /// # Errors
    /// Fails if there is too little disk space, or if a file cannot be read or written.
    pub(super) fn keep(&self, debug: &Path, units: &BTreeSet<PathBuf>) -> Result<Option<Amount>> {
        let crates = CrateFiles::find(debug, units.iter().cloned().collect())?;
        let key = crates.key(&self.compiler)?;
        let _lock = self.lock()?;
        let kept = self.kept();
        if fs::read_to_string(kept.join(ABOUT)).is_ok_and(|about| about.starts_with(&key)) {
            return Ok(None);
        }
        let disk = statvfs(&self.folder)?;
        let free = disk.blocks_available() * disk.fragment_size();
        // Hard links take no space now, but the files keep their space after `target/` is removed.
        ensure!(
            free.saturating_sub(crates.bytes) >= self.reserve,
            "the disk of {} would have less than {} MB free",
            self.folder.display(),
            self.reserve / 1_000_000
        );
        make(&kept, |new| {
            crates.copy(new)?;
            fs::write(new.join(ABOUT), crates.about(&key))?;
            Ok(remove(&kept)?)
        })?;
        Ok(Some(crates.amount()))
    }

    fn kept(&self) -> PathBuf {
        self.folder.join("kept")
    }

    /// Locks the cache, waiting until no other run uses it.
    fn lock(&self) -> Result<Flock<File>> {
        fs::create_dir_all(&self.folder).with_context(|| format!("cannot make {}", self.folder.display()))?;
        let file = File::create(self.folder.join("lock"))?;
        Ok(Flock::lock(file, FlockArg::LockExclusive).map_err(|(_, errno)| errno)?)
    }

    /// Returns the cached crates. Fails if files are missing or were built with another C compiler.
    fn checked<'a>(&self, kept: &'a Path) -> Result<CrateFiles<'a>> {
        let crates = CrateFiles::find(kept, vec![kept.join(UNITS)])?;
        let about = fs::read_to_string(kept.join(ABOUT)).context("it has no description")?;
        ensure!(
            about == crates.about(&crates.key(&self.compiler)?),
            "files were missing, or came from another C compiler"
        );
        Ok(crates)
    }
}

impl<'a> CrateFiles<'a> {
    /// Finds all files below `paths`, which are in `folder`.
    fn find(folder: &'a Path, mut paths: Vec<PathBuf>) -> Result<CrateFiles<'a>> {
        let (mut files, mut bytes) = (Vec::new(), 0);
        while let Some(path) = paths.pop() {
            let metadata = fs::metadata(&path).with_context(|| format!("cannot read {}", path.display()))?;
            if metadata.is_dir() {
                paths.extend(entries(&path)?);
            } else {
                bytes += metadata.len();
                files.push(path);
            }
        }
        files.sort();
        Ok(CrateFiles { folder, files, bytes })
    }

    /// Returns a cache key that changes whenever cargo would recompile one of the crates. The key is the same in every
    /// checkout.
    fn key(&self, compiler: &str) -> Result<String> {
        let mut hasher = DefaultHasher::new();
        compiler.hash(&mut hasher);
        for (name, file) in self.fingerprints() {
            name.hash(&mut hasher);
            fs::read(file)?.hash(&mut hasher);
        }
        Ok(format!("{:016x}", hasher.finish()))
    }

    fn about(&self, key: &str) -> String {
        format!("{key} {} {}\n", self.files.len(), self.bytes)
    }

    fn amount(&self) -> Amount {
        let names: BTreeSet<&str> =
            self.fingerprints().filter_map(|(name, _)| name.split('/').next()).collect();
        Amount { crates: names.len(), bytes: self.bytes }
    }

    /// Returns the name and path of each cargo fingerprint file. A name looks like `serde/HASH/fingerprint/lib-serde.json`.
    fn fingerprints(&self) -> impl Iterator<Item = (&str, &Path)> {
        let folder = self.folder.join(UNITS);
        self.files.iter().filter_map(move |file| {
            let name = file.strip_prefix(&folder).ok()?.to_str()?;
            (name.contains("/fingerprint/") && name.ends_with(".json")).then_some((name, file.as_path()))
        })
    }

    /// Copies all files into the folder `to`, keeping their relative paths.
    fn copy(&self, to: &Path) -> Result<()> {
        for file in &self.files {
            let copy = to.join(file.strip_prefix(self.folder)?);
            fs::create_dir_all(copy.parent().context("a file is in a folder")?)?;
            copy_file(file, &copy).with_context(|| format!("cannot copy {}", file.display()))?;
        }
        Ok(())
    }
}

impl fmt::Display for Amount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} compiled crates ({} MB)", self.crates, self.bytes / 1_000_000)
    }
}

/// Copies a file and its modification time, which cargo uses to detect outdated files.
///
/// Libraries are hard-linked instead, which saves time and space. This is safe because rustc writes a new file and renames it
/// (`rustc_metadata::fs`, `rustc_codegen_ssa::back::archive`). Linkers, build scripts and cargo overwrite their files in place.
fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    let is_library = from.extension().is_some_and(|kind| kind == "rlib" || kind == "rmeta");
    if is_library && fs::hard_link(from, to).is_ok() {
        return Ok(());
    }
    fs::copy(from, to)?;
    File::open(to)?.set_modified(fs::metadata(from)?.modified()?)
}

/// Creates a folder atomically: fills a temporary folder, then renames it. First removes any leftovers of an interrupted run.
fn make(folder: &Path, fill: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    let new = folder.with_extension("new");
    remove(&new)?;
    let made = fill(&new).and_then(|()| Ok(fs::rename(&new, folder)?));
    if made.is_err() {
        remove(&new)?;
    }
    made
}

fn remove(folder: &Path) -> io::Result<()> {
    if folder.exists() { fs::remove_dir_all(folder) } else { Ok(()) }
}

fn entries(folder: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(folder).with_context(|| format!("cannot read {}", folder.display()))?;
    entries.map(|entry| Ok(entry?.path())).collect()
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    const DEPENDENCY: [&str; 5] = [
        "build/serde/11/fingerprint/lib-serde.json",
        "build/serde/22/fingerprint/run-build-script-build-script-build.json",
        "build/serde/22/out/private.rs",
        "build/serde/11/out/libserde-11.rlib",
        "build/serde/11/out/serde-11.d",
    ];
    const OWN: [&str; 2] =
        ["build/tartand/33/fingerprint/lib-tartand.json", "build/tartand/33/out/libtartand-33.rlib"];

    /// Returns a fixed timestamp with nanoseconds, to check that copies keep the full precision.
    fn earlier() -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::new(1_000_000_000, 123_456_789)
    }

    /// Creates a fake cargo output folder with one dependency and one workspace package.
    fn build(debug: &Path, text: &str) {
        for file in DEPENDENCY.iter().chain(&OWN) {
            let path = debug.join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, text).unwrap();
            File::open(path).unwrap().set_modified(earlier()).unwrap();
        }
    }

    fn cache(folder: &Path) -> Cache {
        Cache { folder: folder.join("cache"), compiler: "cc 12".into(), reserve: 0 }
    }

    fn keep(cache: &Cache, debug: &Path) -> Result<Option<Amount>> {
        let units = ["build/serde/11", "build/serde/22"].map(|unit| debug.join(unit));
        cache.keep(debug, &BTreeSet::from(units))
    }

    #[test]
    fn dependencies_are_restored_with_their_modification_times() {
        let folder = tempfile::tempdir().unwrap();
        let (cache, built) = (cache(folder.path()), folder.path().join("a/debug"));
        build(&built, "1");
        let amount = Amount { crates: 1, bytes: 5 };
        assert_eq!(keep(&cache, &built).unwrap().as_ref(), Some(&amount));
        assert_eq!(keep(&cache, &built).unwrap(), None, "the crates are already cached");

        let restored = folder.path().join("b/debug");
        assert_eq!(cache.restore(&restored).unwrap(), Some(amount));
        for file in DEPENDENCY {
            let path = restored.join(file);
            assert_eq!(fs::read_to_string(&path).unwrap(), "1", "{file}");
            assert_eq!(fs::metadata(&path).unwrap().modified().unwrap(), earlier(), "{file}");
        }
        assert!(OWN.iter().all(|file| !restored.join(file).exists()));
        assert_eq!(cache.restore(&restored).unwrap(), None, "an existing build is not replaced");
    }

    #[test]
    fn files_that_cargo_writes_again_are_not_shared() {
        let folder = tempfile::tempdir().unwrap();
        let (cache, built) = (cache(folder.path()), folder.path().join("a/debug"));
        build(&built, "1");
        keep(&cache, &built).unwrap();
        for file in DEPENDENCY.iter().filter(|file| !file.ends_with(".rlib")) {
            fs::write(built.join(file), "2").unwrap();
        }
        let restored = folder.path().join("b/debug");
        cache.restore(&restored).unwrap();
        assert!(DEPENDENCY.iter().all(|file| fs::read_to_string(restored.join(file)).unwrap() == "1"));
    }

    #[test]
    fn changed_dependencies_replace_the_kept_ones() {
        let folder = tempfile::tempdir().unwrap();
        let (cache, built) = (cache(folder.path()), folder.path().join("a/debug"));
        build(&built, "1");
        keep(&cache, &built).unwrap();
        fs::remove_dir_all(&built).unwrap();
        build(&built, "22");
        // Simulate the leftovers of a killed run.
        let restored = folder.path().join("b/debug");
        for unfinished in
            [cache.folder.join("kept.new/build/serde/44"), folder.path().join("b/debug.new/build/serde/44")]
        {
            fs::create_dir_all(&unfinished).unwrap();
            fs::write(unfinished.join("libserde-44.rlib"), "half").unwrap();
        }
        assert_eq!(keep(&cache, &built).unwrap(), Some(Amount { crates: 1, bytes: 10 }));
        assert_eq!(cache.restore(&restored).unwrap(), Some(Amount { crates: 1, bytes: 10 }));
        assert_eq!(entries(&restored.join("build/serde")).unwrap().len(), 2);
        assert!(!cache.folder.join("kept.new").exists() && !folder.path().join("b/debug.new").exists());
    }

    #[test]
    fn a_damaged_or_incompatible_cache_is_removed() {
        let cut = |cache: &mut Cache| fs::write(cache.kept().join(DEPENDENCY[3]), "").unwrap();
        let lose = |cache: &mut Cache| fs::remove_file(cache.kept().join(DEPENDENCY[2])).unwrap();
        let forget = |cache: &mut Cache| fs::remove_file(cache.kept().join(ABOUT)).unwrap();
        let upgrade = |cache: &mut Cache| cache.compiler = "cc 13".into();
        let damages: [fn(&mut Cache); 4] = [cut, lose, forget, upgrade];
        for (number, damage) in damages.into_iter().enumerate() {
            let folder = tempfile::tempdir().unwrap();
            let (mut cache, built) = (cache(folder.path()), folder.path().join("a/debug"));
            build(&built, "1");
            keep(&cache, &built).unwrap();
            damage(&mut cache);
            let restored = folder.path().join("b/debug");
            assert!(cache.restore(&restored).is_err(), "{number}");
            assert!(!restored.exists() && !cache.kept().exists(), "{number}");
            assert_eq!(cache.restore(&restored).unwrap(), None, "{number}");
        }
    }

    #[test]
    fn nothing_is_cached_on_a_full_disk() {
        let folder = tempfile::tempdir().unwrap();
        let (cache, built) = (cache(folder.path()), folder.path().join("a/debug"));
        build(&built, "1");
        let error = keep(&Cache { reserve: u64::MAX, ..cache }, &built).unwrap_err();
        assert!(error.to_string().contains("MB free"), "{error}");
        assert!(!folder.path().join("cache/kept").exists());
    }
}
