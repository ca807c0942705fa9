//! Errors in the format that the CNI specification requires.

use serde_json::{Value, json};
use tartan_api::cni::Version;
use tartan_rpc::RpcError;

/// Error codes of the CNI specification (section 5).
pub(crate) mod code {
    pub(crate) const VERSION: u32 = 1;
    pub(crate) const UNSUPPORTED: u32 = 2;
    pub(crate) const ENVIRONMENT: u32 = 4;
    pub(crate) const IO: u32 = 5;
    pub(crate) const DECODE: u32 = 6;
    pub(crate) const CONFIG: u32 = 7;
    pub(crate) const TRY_AGAIN: u32 = 11;
    pub(crate) const NOT_AVAILABLE: u32 = 50;
    pub(crate) const LIMITED: u32 = 51;
}

/// The error code and message of a failed command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) code: u32,
    /// The error message. The first line says what is wrong, where, and what to do. Further lines become the `details` field.
    pub(crate) msg: String,
}

impl Failure {
    pub(crate) fn new(code: u32, msg: impl Into<String>) -> Failure {
        Failure { code, msg: msg.into() }
    }

    /// Prefixes the message with its subject, such as `pod team/web-0`.
    pub(crate) fn about(self, whom: &str) -> Failure {
        // The agent's messages may already start with the pod's name.
        if self.msg.starts_with(whom) {
            self
        } else {
            Failure { msg: format!("{whom}: {}", self.msg), ..self }
        }
    }

    pub(crate) fn json(&self, version: Version) -> Value {
        match self.msg.split_once('\n') {
            None => json!({"cniVersion": version, "code": self.code, "msg": self.msg}),
            Some((msg, details)) => {
                json!({"cniVersion": version, "code": self.code, "msg": msg, "details": details})
            }
        }
    }
}

/// An agent that is down or restarting is expected to return, so the runtime is told to try again. This also applies to DEL,
/// which would otherwise leak an address.
impl From<RpcError> for Failure {
    fn from(error: RpcError) -> Failure {
        let code = match &error {
            RpcError::Unreachable { .. } | RpcError::Timeout { .. } | RpcError::Broken { .. } => {
                code::TRY_AGAIN
            }
            RpcError::LongRequest { .. } => code::CONFIG,
            _ => code::IO,
        };
        Failure::new(code, text(&error))
    }
}

/// Formats an RPC error for users of a container runtime, who set the socket in the network configuration and not with
/// `--socket`.
fn text(error: &RpcError) -> String {
    match error {
        RpcError::Unreachable { path, reason } => format!(
            "cannot reach the agent at {}: {}; is tartand running? start it with `systemctl start tartand`, or see why its \
             pod does not run: kubectl --namespace tartan-system get pods; or correct \"socket\" in the network configuration",
            path.display(),
            reason.desc()
        ),
        other => other.to_string(),
    }
}

impl From<tartan_api::rpc::Failure> for Failure {
    fn from(failure: tartan_api::rpc::Failure) -> Failure {
        Failure::new(failure.code.cni_code(), failure.message)
    }
}
