//! Downloads Debian packages with a private apt configuration, without changing the host's apt state.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};

const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
/// The Debian suite with packages that are in no release yet.
const UNRELEASED: &str = "sid";

/// Runs a build step, and returns its stdout. The output is shown only if the step fails.
///
/// # Errors
/// Fails if the program cannot start or exits with a non-zero status.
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

/// The package lists of one Debian suite.
#[derive(Debug)]
pub struct Suite {
    name: &'static str,
    folder: PathBuf,
}

impl Suite {
    /// Downloads the package lists of a suite from the mirrors that the host uses.
    ///
    /// # Errors
    /// Fails if apt has no mirror configured, or cannot reach it.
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

    /// Returns the `sources.list` lines for this suite.
    pub(crate) fn sources(&self) -> Result<Vec<String>> {
        let format =
            ["indextargets", "--format", "$(RELEASE) $(REPO_URI)", "Created-By: Packages"].map(OsStr::new);
        let known = quiet("apt-get", &format, Path::new("/"))?;
        let known: BTreeSet<(&str, &str)> = known.lines().filter_map(|line| line.split_once(' ')).collect();
        let place =
            |is_it: fn(&str) -> bool| known.iter().find(|(release, _)| is_it(release)).map(|(_, at)| *at);
        let main = place(|release| !release.contains('-')).context("apt has no Debian mirror configured")?;
        let main = |suffix: &str| format!("{main} {}{suffix} main", self.name);
        // The unreleased suite has no `-updates` or `-security` repository.
        let is_released = self.name != UNRELEASED;
        let security = place(|release| release.ends_with("-security")).filter(|_| is_released);
        let security = security.map(|at| format!("{at} {}-security main", self.name));
        let main = [main("")].into_iter().chain(is_released.then(|| main("-updates")));
        // The lists of the unreleased suite expire after a week, and a mirror may be an older snapshot. They are still verified.
        let expiry = if is_released { "" } else { " check-valid-until=no" };
        Ok(main.chain(security).map(|line| format!("deb [signed-by={KEYRING}{expiry}] {line}")).collect())
    }

    /// Runs an apt program, such as `apt-get`, with this suite's package lists.
    ///
    /// # Errors
    /// Fails if the program exits with a non-zero status.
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

    /// Downloads packages without their dependencies, and unpacks them into one folder.
    ///
    /// # Errors
    /// Fails if a package cannot be downloaded or unpacked.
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
