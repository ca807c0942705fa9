//! Debian's packages, by an apt of our own that leaves the machine's alone.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};

const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
/// The suite that packages come from before a release has them.
const UNRELEASED: &str = "sid";

/// Runs a step of a build; its output is shown only if it fails.
///
/// # Errors
/// When it cannot be started or does not end with 0.
pub fn quiet(program: impl AsRef<OsStr>, arguments: &[&OsStr], folder: &Path) -> Result<String> {
    let mut command = Command::new("nice");
    command.arg(&program).args(arguments).current_dir(folder).stdin(Stdio::null());
    let output = command.output().context("cannot start nice")?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        let name = program.as_ref().display();
        bail!("{name} failed ({}):\n{text}{errors}", output.status);
    }
    Ok(text)
}

/// The packages of one suite.
#[derive(Debug)]
pub struct Suite {
    name: &'static str,
    folder: PathBuf,
}

impl Suite {
    /// Reads the package lists of a suite from the mirrors that this machine uses itself.
    ///
    /// # Errors
    /// When apt knows no mirror, or cannot reach it.
    pub fn read(name: &'static str, folder: &Path) -> Result<Suite> {
        let suite = Suite { name, folder: folder.join(format!("apt-{name}")) };
        suite.update(&suite.sources()?)?;
        Ok(suite)
    }

    fn update(&self, lines: &[String]) -> Result<()> {
        for place in ["lists/partial", "cache/archives/partial"] {
            fs::create_dir_all(self.folder.join(place))?;
        }
        fs::write(self.folder.join("sources.list"), lines.join("\n") + "\n")?;
        self.apt("apt-get", &["update"], &self.folder).map(drop)
    }

    /// The lines of a `sources.list`.
    pub(crate) fn sources(&self) -> Result<Vec<String>> {
        let format =
            ["indextargets", "--format", "$(RELEASE) $(REPO_URI)", "Created-By: Packages"].map(OsStr::new);
        let known = quiet("apt-get", &format, Path::new("/"))?;
        let known: BTreeSet<(&str, &str)> = known.lines().filter_map(|line| line.split_once(' ')).collect();
        let place =
            |is_it: fn(&str) -> bool| known.iter().find(|(release, _)| is_it(release)).map(|(_, at)| *at);
        let main = place(|release| !release.contains('-')).context("apt knows no mirror of Debian here")?;
        let main = |suffix: &str| format!("{main} {}{suffix} main", self.name);
        // What is not released has no updates.
        let is_released = self.name != UNRELEASED;
        let security = place(|release| release.ends_with("-security")).filter(|_| is_released);
        let security = security.map(|at| format!("{at} {}-security main", self.name));
        let main = [main("")].into_iter().chain(is_released.then(|| main("-updates")));
        // The lists of the unreleased suite expire after a week, and a mirror may be an older snapshot. They are still verified.
        let expiry = if is_released { "" } else { " check-valid-until=no" };
        Ok(main.chain(security).map(|line| format!("deb [signed-by={KEYRING}{expiry}] {line}")).collect())
    }

    /// Runs a program of apt's on these lists.
    ///
    /// # Errors
    /// When it does not end with 0.
    pub fn apt(&self, program: &str, arguments: &[&str], folder: &Path) -> Result<String> {
        let home = self.folder.display();
        let options = [
            format!("Dir::Etc::sourcelist={home}/sources.list"),
            "Dir::Etc::sourceparts=/dev/null".into(),
            format!("Dir::Cache={home}/cache"),
            format!("Dir::State::lists={home}/lists"),
            "Dir::State::status=/dev/null".into(),
            "Acquire::Languages=none".into(),
            "APT::Update::Post-Invoke-Success=".into(),
            "APT::Sandbox::User=root".into(),
        ];
        let options = options.iter().flat_map(|option| [OsStr::new("-o"), OsStr::new(option)]);
        let arguments: Vec<&OsStr> = options.chain(arguments.iter().map(OsStr::new)).collect();
        quiet(program, &arguments, folder)
    }

    /// Downloads packages, without those that they depend on, and unpacks them into one folder.
    ///
    /// # Errors
    /// When one cannot be had.
    pub fn unpack(&self, packages: &[&str], into: &Path) -> Result<()> {
        fs::create_dir_all(into)?;
        let place = tempfile::tempdir_in(&self.folder)?;
        self.apt("apt-get", &[&["download"], packages].concat(), place.path())?;
        for file in fs::read_dir(place.path())? {
            let file = file?.path();
            quiet("dpkg-deb", &[OsStr::new("-x"), file.as_os_str(), into.as_os_str()], place.path())?;
        }
        Ok(())
    }
}
