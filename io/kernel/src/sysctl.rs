//! Reads, writes and watches sysctls under `/proc/sys`, and saves their original values to a file.
//!
//! A container cannot write to its own `/proc/sys`, but it can write to a mount of the host's `/proc/sys/net`. Files in
//! that mount also refer to the calling thread's network namespace (fs/proc/proc_sysctl.c, net/sysctl_net.c,
//! `net_ctl_header_lookup`).

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, WatchDescriptor};
use tartan_dataplane::{Sysctl, SysctlKey};
use tartan_model::{Family, IfName};

use crate::{NetnsError, Refused, advertisements, netns};

/// The default directory of sysctls. The configuration can override it.
pub const FOLDER: &str = "/proc/sys";

/// The key of [`Settings::note_ipv6_host`]. It outlasts the record of the forwarding sysctl, which another program can take over.
const IPV6_HOST: &str = "net/ipv6/conf/all/accept_ra";

/// Reads and writes the sysctls of one network namespace.
#[derive(Debug)]
pub(crate) struct Settings {
    /// The directory that sysctl paths are relative to.
    folder: PathBuf,
    /// The file in which original values are saved.
    file: Option<PathBuf>,
    /// The loopback sysctls whose original values have already been saved.
    saved_loopback_keys: BTreeSet<SysctlKey>,
    /// The file that records which forwarding sysctls an agent has enabled since boot.
    forwarding: Option<PathBuf>,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings { folder: FOLDER.into(), file: None, saved_loopback_keys: BTreeSet::new(), forwarding: None }
    }
}

impl Settings {
    /// Creates an instance that uses `folder` instead of `/proc/sys` and has no file for original values yet.
    pub(crate) fn below(folder: PathBuf) -> Settings {
        Settings { folder, ..Settings::default() }
    }

    /// Returns the directory that sysctl paths are relative to.
    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    /// Reads sysctls. Any that the kernel lacks are omitted.
    pub(crate) fn read(
        &self,
        netns: Option<BorrowedFd<'_>>,
        keys: &[SysctlKey],
    ) -> Result<Vec<Sysctl>, NetnsError> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let read = |key: &SysctlKey| {
            let value = fs::read_to_string(self.folder.join(key.path())).ok()?.trim().parse().ok()?;
            Some(Sysctl { key: key.clone(), value })
        };
        in_namespace(netns, || keys.iter().filter_map(read).collect())
    }

    /// Reads one sysctl. Returns `None` if the kernel lacks it.
    pub(crate) fn value(&self, netns: Option<BorrowedFd<'_>>, key: &SysctlKey) -> Option<u32> {
        Some(self.read(netns, std::slice::from_ref(key)).ok()?.pop()?.value)
    }

    /// Reads the first and the last port that the kernel chooses for connections.
    pub(crate) fn ephemeral_ports(&self, netns: Option<BorrowedFd<'_>>) -> Option<(u16, u16)> {
        let read = || fs::read_to_string(self.folder.join("net/ipv4/ip_local_port_range"));
        let text = in_namespace(netns, read).ok()?.ok()?;
        let (first, last) = text.trim().split_once('\t')?;
        Some((first.parse().ok()?, last.parse().ok()?))
    }

    /// Sets the file in which each sysctl's original value is saved before it is first changed.
    pub(crate) fn save_in(&mut self, file: PathBuf) {
        self.file = Some(file);
        self.saved_loopback_keys.clear();
    }

    pub(crate) fn record_forwarding_in(&mut self, file: PathBuf) {
        self.forwarding = Some(file);
    }

    /// Returns the address families for which an agent has enabled forwarding since boot.
    pub(crate) fn enabled_forwarding(&self) -> BTreeSet<Family> {
        let recorded = self.forwarding.as_deref().and_then(|file| old_values(file).ok()).unwrap_or_default();
        let switches = Family::ALL.into_iter().zip(FORWARDING_SWITCHES);
        switches.filter(|(_, key)| recorded.contains_key(&key.path())).map(|(family, _)| family).collect()
    }

    /// Removes a family from [`Settings::enabled_forwarding`].
    pub(crate) fn clear_enabled_forwarding(&self, family: Family) -> io::Result<()> {
        let Some(file) = &self.forwarding else { return Ok(()) };
        let mut recorded = old_values(file)?;
        for (_, key) in Family::ALL.into_iter().zip(FORWARDING_SWITCHES).filter(|(of, _)| *of == family) {
            recorded.remove(&key.path());
        }
        tartan_files::replace(file, &serde_json::to_vec(&recorded)?, 0o644)
    }

    /// Records that IPv6 forwarding has been off since boot, until an agent enabled it.
    pub(crate) fn note_ipv6_host(&self) -> io::Result<()> {
        self.forwarding.as_deref().map_or(Ok(()), |file| save(file, IPV6_HOST.into(), "1", &[]))
    }

    /// Returns true if [`Settings::note_ipv6_host`] was called since boot.
    pub(crate) fn was_ipv6_host(&self) -> bool {
        let recorded = self.forwarding.as_deref().and_then(|file| old_values(file).ok()).unwrap_or_default();
        recorded.contains_key(IPV6_HOST) || recorded.contains_key(&SysctlKey::Ipv6Forward.path())
    }

    /// Returns the original values by path.
    pub(crate) fn saved_values(&self) -> io::Result<BTreeMap<String, String>> {
        self.file.as_deref().map_or(Ok(BTreeMap::new()), old_values)
    }

    pub(crate) fn save_value(&self, path: String, old: &str) -> io::Result<()> {
        self.file.as_deref().map_or(Ok(()), |file| save(file, path, old, &[]))
    }

    /// Deletes an original value without restoring it.
    pub(crate) fn forget(&self, path: &str) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        let mut saved = old_values(file)?;
        saved.remove(path);
        tartan_files::replace(file, &serde_json::to_vec_pretty(&saved)?, 0o644)
    }

    /// Returns the saved original value of a sysctl, if Tartan has changed it.
    pub(crate) fn before(&self, key: &SysctlKey) -> Option<u32> {
        let saved = old_values(self.file.as_deref()?).ok()?;
        saved.get(&key.path())?.parse().ok()
    }

    /// Restores the original value of a sysctl that Tartan has changed, and leaves the sysctl to the administrator from then on.
    pub(crate) fn release(&self, key: &SysctlKey) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        let mut saved = old_values(file)?;
        let Some(old) = saved.remove(&key.path()) else { return Ok(()) };
        restore(&self.folder, &Saved { key: key.path(), old, now: None })?;
        tartan_files::replace(file, &serde_json::to_vec_pretty(&saved)?, 0o644)
    }

    /// Writes a sysctl, unless it already has the wanted value.
    pub(crate) fn set(&self, netns: Option<BorrowedFd<'_>>, wanted: &Sysctl) -> Result<(), Refused> {
        in_namespace(netns, || self.set_here(wanted).map_err(|error| Refused::from_io(&error)))
            .unwrap_or_else(|error| Err(from_netns(&error)))
    }

    fn set_here(&self, wanted: &Sysctl) -> io::Result<()> {
        let path = self.folder.join(wanted.key.path());
        let old = fs::read_to_string(&path)?;
        let value = wanted.value.to_string();
        if old.trim() == value {
            return Ok(());
        }
        // Links that Tartan created have no original values to restore. The loopback interface does.
        let predates_tartan = wanted.key.managed_link().is_none() || is_on_loopback(&wanted.key);
        // Restoring a smaller conntrack table could make the host drop connections.
        let is_restored = predates_tartan && wanted.key != SysctlKey::ConntrackMax;
        if let Some(file) = self.file.as_ref().filter(|_| is_restored) {
            save(file, wanted.key.path(), old.trim(), &side_effects(&self.folder, &wanted.key, old.trim())?)?;
        }
        if let Some(file) = self.forwarding.as_ref().filter(|_| FORWARDING_SWITCHES.contains(&wanted.key)) {
            save(file, wanted.key.path(), old.trim(), &[])?;
        }
        fs::write(&path, value)
    }

    /// Saves the loopback interface's sysctls when they are first read, even if they already have the wanted values.
    /// Otherwise, if another process changed one and Tartan reverted it, that process's value would be saved as the
    /// original.
    pub(crate) fn save_loopback_values(&mut self, found: &[Sysctl]) {
        let Some(file) = &self.file else { return };
        for Sysctl { key, value } in found.iter().filter(|found| is_on_loopback(&found.key)) {
            if self.saved_loopback_keys.contains(key) {
                continue;
            }
            match save(file, key.path(), &value.to_string(), &[]) {
                Ok(()) => drop(self.saved_loopback_keys.insert(key.clone())),
                Err(error) => tracing::debug!("cannot save the original value of {}: {error}", key.path()),
            }
        }
    }
}

fn is_on_loopback(key: &SysctlKey) -> bool {
    key.managed_link().is_some_and(|link| *link == IfName::LOOPBACK)
}

/// A sysctl that Tartan has changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Saved {
    /// The path relative to `/proc/sys`.
    pub key: String,
    /// The original value.
    pub old: String,
    /// The current value, or `None` if the sysctl no longer exists.
    pub now: Option<String>,
}

impl Saved {
    /// Returns the address family whose forwarding depends on this sysctl. That includes `accept_ra`, which a node that
    /// forwards IPv6 needs to keep its default route (ip-sysctl).
    pub fn forwards(&self) -> Option<Family> {
        let is_needed =
            ["/ip_forward", "/forwarding", "/accept_ra"].iter().any(|end| self.key.ends_with(end));
        is_needed.then(|| if self.key.starts_with("net/ipv4/") { Family::Ipv4 } else { Family::Ipv6 })
    }
}

/// Returns the sysctls that an agent has changed, according to its `file` of original values. A missing file counts as
/// empty.
///
/// The list is in restore order: the global forwarding sysctls come first, because writing them changes other sysctls.
///
/// # Errors
/// Fails if the file is unreadable or invalid.
pub fn saved(folder: &Path, file: &Path) -> io::Result<Vec<Saved>> {
    let with_now = |(key, old): (String, String)| {
        let path = path_of(folder, &key).ok_or_else(|| {
            io::Error::new(io::ErrorKind::InvalidData, format!("{key:?} is not a network namespace sysctl"))
        })?;
        let now = fs::read_to_string(path).ok().map(|now| now.trim().to_owned());
        Ok(Saved { key, old, now })
    };
    let mut saved: Vec<Saved> = old_values(file)?.into_iter().map(with_now).collect::<io::Result<_>>()?;
    let is_switch = |key: &str| FORWARDING_SWITCHES.iter().any(|switch| switch.path() == key);
    saved.sort_by_key(|saved| !is_switch(&saved.key));
    Ok(saved)
}

/// Restores the original value of a sysctl under `folder`, in the calling thread's network namespace. Returns the value
/// that was replaced, or `None` if the sysctl already had its original value or its link no longer exists.
///
/// # Errors
/// Fails if the key is not a network sysctl, or if the sysctl cannot be read or written.
pub fn restore(folder: &Path, saved: &Saved) -> io::Result<Option<String>> {
    let Some(path) = path_of(folder, &saved.key) else { return Err(io::ErrorKind::InvalidInput.into()) };
    // `saved.now` may be outdated: restoring a global forwarding sysctl may have changed this one.
    let now = match fs::read_to_string(&path) {
        Ok(now) => now.trim().to_owned(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    // A network manager may have taken the link over while no agent ran.
    if now == saved.old || saved.key.ends_with("/accept_ra") && now != advertisements::ALWAYS {
        return Ok(None);
    }
    fs::write(path, &saved.old)?;
    Ok(Some(now))
}

/// The global forwarding sysctls. Writing one also changes other sysctls.
pub(crate) const FORWARDING_SWITCHES: [SysctlKey; 2] = [SysctlKey::Ipv4Forward, SysctlKey::Ipv6Forward];

/// Returns the sysctls, with their current values, that would end up different if the global forwarding sysctl `switch`
/// were changed and then restored to `old`.
///
/// The kernel copies the global value to every link and to the default for new links (net/ipv6/addrconf.c,
/// `addrconf_fixup_forwarding`). For IPv4, it also sets `all/accept_redirects` to the opposite value
/// (net/ipv4/devinet.c, `inet_forward_change`).
fn side_effects(folder: &Path, switch: &SysctlKey, old: &str) -> io::Result<Vec<(String, String)>> {
    let links = match switch {
        SysctlKey::Ipv4Forward => "net/ipv4/conf",
        SysctlKey::Ipv6Forward => "net/ipv6/conf",
        _ => return Ok(Vec::new()),
    };
    let mut settings = Vec::new();
    for link in fs::read_dir(folder.join(links))? {
        // `all/forwarding` is the global sysctl itself.
        if let Some(link) = link?.file_name().to_str().filter(|link| *link != "all") {
            settings.push((format!("{links}/{link}/forwarding"), old));
        }
    }
    if *switch == SysctlKey::Ipv4Forward {
        settings.push((format!("{links}/all/accept_redirects"), if old == "0" { "1" } else { "0" }));
    }
    let now = |key: &str| Some(fs::read_to_string(folder.join(key)).ok()?.trim().to_owned());
    let others = settings.into_iter().filter_map(|(key, then)| now(&key).map(|now| (key, now, then)));
    Ok(others.filter(|(_, now, then)| now != then).map(|(key, now, _)| (key, now)).collect())
}

/// Returns the path of a sysctl's file, or `None` if `key` is not a plain path under `net/`.
fn path_of(folder: &Path, key: &str) -> Option<PathBuf> {
    let mut parts = key.split('/');
    let is_valid = parts.next() == Some("net") && parts.all(|part| !matches!(part, "" | "." | ".."));
    is_valid.then(|| folder.join(key))
}

/// Detects writes to sysctl files with inotify(7). Writes through another mount of /proc are not detected. Few sysctls
/// need this, because the kernel sends netconf notifications for the others.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    inotify: Option<Inotify>,
    /// The watched files are kept open. Otherwise the kernel may evict an unused inode, and the watch with it
    /// (fs/proc/proc_sysctl.c, `proc_sys_make_inode`).
    files: BTreeMap<SysctlKey, Vec<(WatchDescriptor, File)>>,
}

impl Watch {
    /// Starts watching a sysctl under `folder`. Does nothing if it is already watched.
    pub(crate) fn add(&mut self, netns: Option<BorrowedFd<'_>>, folder: &Path, key: &SysctlKey) {
        if self.files.contains_key(key) {
            return;
        }
        let alias = (*key == SysctlKey::Ipv4Forward).then(|| "net/ipv4/conf/all/forwarding".into());
        for path in [key.path()].into_iter().chain(alias) {
            match in_namespace(netns, || self.add_here(&folder.join(&path), key)) {
                Ok(Ok(())) => {}
                // A user may have only 128 inotify instances by default. Without a watch, the periodic full read finds the
                // change.
                Ok(Err(error)) => tracing::debug!("cannot watch {path}: {error}"),
                Err(error) => tracing::debug!("cannot watch {path}: {error}"),
            }
        }
    }

    fn add_here(&mut self, path: &Path, key: &SysctlKey) -> io::Result<()> {
        let file = File::open(path)?;
        let inotify = match self.inotify.take() {
            Some(inotify) => inotify,
            None => Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?,
        };
        let watch = inotify.add_watch(path, AddWatchFlags::IN_MODIFY);
        self.inotify = Some(inotify);
        let watched = (watch?, file);
        self.files.entry(key.clone()).or_default().push(watched);
        Ok(())
    }

    /// Stops watching a sysctl whose file has been replaced.
    pub(crate) fn forget(&mut self, key: &SysctlKey) {
        let Some(inotify) = &self.inotify else { return };
        for (watch, _) in self.files.remove(key).unwrap_or_default() {
            // The kernel may already have removed the watch.
            let _ = inotify.rm_watch(watch);
        }
    }

    pub(crate) fn forget_all(&mut self, matches: impl Fn(&SysctlKey) -> bool) {
        for key in self.files.keys().filter(|key| matches(key)).cloned().collect::<Vec<_>>() {
            self.forget(&key);
        }
    }

    /// Returns the sysctls written since the last call, or all watched sysctls if the event queue overflowed. Never
    /// blocks.
    pub(crate) fn drain(&self) -> Vec<SysctlKey> {
        let Some(inotify) = &self.inotify else { return Vec::new() };
        let mut written = Vec::new();
        while let Ok(events) = inotify.read_events() {
            let lost = events.iter().any(|event| event.mask.contains(AddWatchFlags::IN_Q_OVERFLOW));
            let is_written =
                |(watch, _): &(WatchDescriptor, File)| events.iter().any(|event| event.wd == *watch);
            let files = self.files.iter().filter(|(_, files)| lost || files.iter().any(is_written));
            written.extend(files.map(|(key, _)| key.clone()));
        }
        written
    }

    /// Returns the file descriptor that becomes readable when a watched sysctl is written.
    pub(crate) fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.inotify.as_ref().map(AsFd::as_fd)
    }
}

/// Runs a function in `netns`, if given. Files under /proc/sys/net refer to the calling thread's namespace
/// (proc_sys(5)).
pub(crate) fn in_namespace<T: Send>(
    netns: Option<BorrowedFd<'_>>,
    run: impl FnOnce() -> T + Send,
) -> Result<T, NetnsError> {
    match netns {
        Some(netns) => netns::run_in(netns, run),
        None => Ok(run()),
    }
}

/// Saves the original value of a sysctl, and of the sysctls that change with it. Existing entries are never
/// overwritten, because only the first saved value predates Tartan.
fn save(file: &Path, key: String, old: &str, side_effects: &[(String, String)]) -> io::Result<()> {
    let mut saved = old_values(file)?;
    if saved.contains_key(&key) {
        return Ok(());
    }
    for (key, old) in side_effects {
        saved.entry(key.clone()).or_insert_with(|| old.clone());
    }
    saved.insert(key, old.into());
    tartan_files::replace(file, &serde_json::to_vec_pretty(&saved)?, 0o644)
}

fn old_values(file: &Path) -> io::Result<BTreeMap<String, String>> {
    match fs::read(file) {
        Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeMap::new()),
        Err(error) => Err(error),
    }
}

fn from_netns(error: &NetnsError) -> Refused {
    match error {
        NetnsError::System { source, .. } | NetnsError::File { source, .. } => Refused::from_io(source),
        NetnsError::NotANamespace { .. } | NetnsError::Name { .. } => Refused::from_errno(libc::EINVAL),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_network_sysctls_are_restored() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("sysctls.json");
        let saved = |file: &Path| saved(Path::new(FOLDER), file);
        let give_back = |saved: &Saved| restore(Path::new(FOLDER), saved);
        assert_eq!(saved(&file).unwrap(), []);
        for key in [
            "kernel/core_pattern",
            "net/../kernel/core_pattern",
            "../etc/passwd",
            "/net/x",
            "net//x",
            "net/./x",
            "",
        ] {
            fs::write(&file, serde_json::json!({key: "1"}).to_string()).unwrap();
            assert!(saved(&file).is_err(), "{key}");
            assert!(give_back(&Saved { key: key.into(), old: "1".into(), now: None }).is_err(), "{key}");
        }
        fs::write(&file, r#"{"net/ipv4/ip_forward": "0", "net/ipv4/conf/gone-1/forwarding": "1"}"#).unwrap();
        let found = saved(&file).unwrap();
        assert_eq!(found.len(), 2);
        assert!(found.iter().any(|saved| saved.key.contains("gone-1") && saved.now.is_none()));
        fs::write(&file, "[1]").unwrap();
        assert!(saved(&file).is_err());
    }
}
