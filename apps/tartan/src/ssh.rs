//! Reaches the agent of another machine through the user's own `ssh`, so that no node has to open a port.

use std::fmt;
use std::process::Command;
use std::str::FromStr;

use anyhow::{Context, Result};
use tartan_api::rpc::{Answer, Failure, FailureCode, Request};

use crate::subprocess;

/// Several hosts are asked at once, so `ssh` must not prompt.
const OPTIONS: [&str; 6] = ["-o", "BatchMode=yes", "-o", "ConnectTimeout=10", "-o", "ServerAliveInterval=10"];

/// A destination as `ssh` takes it: `[USER@]HOST`, or an alias from its configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SshHost(String);

impl FromStr for SshHost {
    type Err = &'static str;
    fn from_str(text: &str) -> Result<SshHost, &'static str> {
        let is_valid = !text.is_empty()
            && !text.starts_with('-')
            && !text.contains(|c: char| c.is_whitespace() || c.is_control());
        is_valid
            .then(|| SshHost(text.into()))
            .ok_or("expected [USER@]HOST; set other options in ~/.ssh/config")
    }
}

impl fmt::Display for SshHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl SshHost {
    /// Sends a request to the host's agent.
    ///
    /// # Errors
    /// Fails if `ssh` or the agent does not answer.
    pub(crate) fn call(&self, request: &Request) -> Result<Answer> {
        let line = serde_json::to_string(request).context("cannot write the request as JSON")? + "\n";
        let mut command = Command::new("ssh");
        command.args(OPTIONS).args([&self.0, "tartan", "relay"]);
        let output = subprocess::output(&mut command, line.as_bytes(), "ssh")?;
        // A login script may print other lines first.
        let answer = output.trim_ascii_end().rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
        let unexpected = |_| Failure {
            code: FailureCode::TryAgain,
            message: "`tartan relay` gave an unexpected answer".into(),
        };
        Ok(serde_json::from_slice(answer).map_err(unexpected)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_cannot_be_an_option() {
        assert!("root@n1.example.com".parse::<SshHost>().is_ok());
        for text in ["", "-oProxyCommand=x", "n1 n2"] {
            assert!(text.parse::<SshHost>().is_err(), "{text}");
        }
    }
}
