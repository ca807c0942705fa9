//! The settings of Docker's daemon that concern Tartan. Docker's API does not report them.

use std::fs;
use std::net::IpAddr;
use std::path::Path;

use serde_json::Value;
use tartan_api::docker::DAEMON_CONFIG;

/// The contents of `daemon.json`, and the command line of the running daemon.
pub(crate) struct DaemonSettings {
    keys: Value,
    words: Vec<String>,
}

impl DaemonSettings {
    /// Reads the settings of the host with this root directory. Files that cannot be read count as empty.
    pub(crate) fn read(root: &Path) -> DaemonSettings {
        let pid = fs::read_to_string(root.join("run/docker.pid")).ok();
        let command =
            pid.and_then(|pid| fs::read_to_string(root.join("proc").join(pid.trim()).join("cmdline")).ok());
        let text = fs::read(root.join(DAEMON_CONFIG)).unwrap_or_default();
        DaemonSettings {
            keys: serde_json::from_slice(&text).unwrap_or_default(),
            words: command.iter().flat_map(|line| line.split(['\0', '='])).map(Into::into).collect(),
        }
    }

    /// Returns the name servers for containers.
    pub(crate) fn name_servers(&self) -> Vec<IpAddr> {
        let listed =
            self.keys.get("dns").and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str);
        let pairs = self.words.iter().zip(self.words.iter().skip(1));
        let flags = pairs.filter(|(flag, _)| *flag == "--dns").map(|(_, value)| value.as_str());
        listed.chain(flags).filter_map(|server| server.parse().ok()).collect()
    }

    /// Returns true if the user has asked Docker not to set the policy of `FORWARD` to DROP.
    pub(crate) fn declines_forward_drop(&self) -> bool {
        let flag = self.words.iter().position(|word| word == "--ip-forward-no-drop");
        self.keys.get("ip-forward-no-drop") == Some(&Value::Bool(true))
            || flag.is_some_and(|at| self.words.get(at + 1).is_none_or(|value| value != "false"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_come_from_the_file_and_from_flags() {
        let root = tempfile::tempdir().unwrap();
        let read = |files: &[(&str, &str)]| {
            for (file, text) in files {
                let path = root.path().join(file);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, text).unwrap();
            }
            let settings = DaemonSettings::read(root.path());
            (
                settings.name_servers().iter().map(IpAddr::to_string).collect::<Vec<_>>(),
                settings.declines_forward_drop(),
            )
        };
        assert_eq!(read(&[]), (Vec::new(), false));
        let file = r#"{"dns": ["192.0.2.1"], "ip-forward-no-drop": true}"#;
        assert_eq!(read(&[(DAEMON_CONFIG, file)]), (vec!["192.0.2.1".into()], true));
        let command = "dockerd\0--dns=::1\0--dns\x00192.0.2.2\0--ip-forward-no-drop\0";
        let files = [(DAEMON_CONFIG, "{}"), ("run/docker.pid", "7\n"), ("proc/7/cmdline", command)];
        assert_eq!(read(&files), (vec!["::1".into(), "192.0.2.2".into()], true));
        assert!(!read(&[("proc/7/cmdline", "dockerd\0--ip-forward-no-drop=false\0")]).1);
    }
}
