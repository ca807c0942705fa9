//! Checks whether the running Docker uses the node's name server. Docker's API does not report its DNS settings.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;
use tartan_api::container::NAME_SERVERS;
use tartan_api::docker::{DAEMON_CONFIG, RESTART_MARKER};

/// The files that determine Docker's DNS setting.
pub(in crate::containers) struct DnsSetting {
    /// The root directory of the host.
    root: PathBuf,
    pid_file: PathBuf,
    restart_marker: PathBuf,
}

impl DnsSetting {
    pub(in crate::containers) fn new(root: &Path, docker_socket: &Path, run_dir: &Path) -> DnsSetting {
        let (pid_file, restart_marker) = (docker_socket.with_extension("pid"), run_dir.join(RESTART_MARKER));
        DnsSetting { root: root.into(), pid_file, restart_marker }
    }

    /// Returns what the user must do so that Docker uses the name server. Returns `None` if Docker already uses it, or
    /// if that cannot be determined.
    pub(super) fn remedy(&self) -> Option<String> {
        let pid = fs::read_to_string(&self.pid_file).ok()?;
        let command = fs::read_to_string(self.root.join("proc").join(pid.trim()).join("cmdline")).ok()?;
        let server = NAME_SERVERS.first()?.to_string();
        if command.contains(&server) || command.contains("--config-file") {
            return None;
        }
        let config = fs::read(self.root.join(DAEMON_CONFIG)).unwrap_or_default();
        let config: Value = serde_json::from_slice(&config).unwrap_or_default();
        if !config
            .get("dns")
            .and_then(Value::as_array)
            .is_some_and(|servers| servers.iter().any(|it| *it == server))
        {
            return Some("run `tartan init`, then restart Docker".into());
        }
        let modified = |path: &Path| fs::metadata(path).and_then(|file| file.modified()).ok();
        let is_outdated = modified(&self.restart_marker)? > modified(&self.pid_file)?;
        is_outdated.then(|| "restart Docker: systemctl restart docker".into())
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    #[test]
    fn docker_needs_the_setting_and_a_restart_after_it() {
        let root = tempfile::tempdir().unwrap();
        let write = |file: &str, text: &str, second: u64| {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, text).unwrap();
            fs::File::open(path).unwrap().set_modified(UNIX_EPOCH + Duration::from_secs(second)).unwrap();
        };
        let setting = DnsSetting::new(root.path(), &root.path().join("docker.sock"), root.path());
        assert_eq!(setting.remedy(), None, "Docker does not run");
        write("docker.pid", "77", 1);
        write("proc/77/cmdline", "dockerd\0", 1);
        assert!(setting.remedy().unwrap().contains("tartan init"));
        write(DAEMON_CONFIG, r#"{"dns": ["169.254.1.53"]}"#, 2);
        write(RESTART_MARKER, "", 2);
        assert!(setting.remedy().unwrap().starts_with("restart"));
        write("docker.pid", "77", 3);
        assert_eq!(setting.remedy(), None);
    }
}
