//! Errors from talking to etcd, with messages that tell the user what to do.

use std::error::Error;
use std::time::Duration;

use tartan_store::StoreError;
use thiserror::Error;
use tonic::{Code, Status};

use crate::config::EtcdUrl;

/// Part of etcd's error message for a call that lacks a required auth token.
pub(crate) const NO_USER: &str = "user name is empty";

/// The reason why a call to etcd failed.
#[derive(Debug, Clone, Error)]
pub(crate) enum Fault {
    /// The connection could not be established, or it broke.
    #[error("cannot reach etcd at {endpoint}: {reason}")]
    Broken { endpoint: String, reason: String },
    /// The endpoint did not respond in time.
    #[error("etcd at {endpoint} does not answer within {:.1} s", waited.as_secs_f64())]
    NoResponse { endpoint: String, waited: Duration },
    /// etcd rejected the auth token. A new connection with a new token may succeed.
    #[error("etcd at {endpoint} rejected the auth token: {reason}")]
    TokenRejected { endpoint: String, reason: String },
    /// etcd responded with an error, for example failed authentication or a full database.
    #[error("etcd at {endpoint} refused the request: {reason}")]
    Refused { endpoint: String, reason: String },
    /// etcd rejected this particular request, because of its size or a missing permission. Other requests may still succeed.
    #[error("etcd at {endpoint} refused the request: {reason}")]
    Denied { endpoint: String, reason: String },
    /// The data in etcd was written by a newer release of Tartan.
    #[error(
        "the data in etcd has format {found}, this release supports {known}; run the release that wrote it"
    )]
    Newer { found: u32, known: u32 },
    /// A key in etcd holds data that is corrupt or not Tartan's.
    #[error("{key} in etcd is invalid: {reason}; choose another prefix, or delete the key")]
    Corrupt { key: String, reason: String },
    /// The requested revision was compacted, so a paginated listing cannot continue.
    #[error("etcd compacted the revision that is being listed")]
    RevisionCompacted,
    /// A lease expired or changed during every attempt to take it.
    #[error("timed out while taking a lease in etcd; try again")]
    LeaseContended,
    /// The client's runtime thread has stopped.
    #[error("the etcd client has stopped")]
    Ended,
}

impl Fault {
    /// Returns true if a retry on another endpoint or a new connection may succeed.
    pub(crate) fn is_retryable(&self) -> bool {
        matches!(self, Fault::Broken { .. } | Fault::NoResponse { .. } | Fault::TokenRejected { .. })
    }

    /// Converts the gRPC status of a failed call to a fault.
    pub(crate) fn of_status(endpoint: &str, status: &Status) -> Fault {
        let endpoint = endpoint.to_owned();
        let text = status.message();
        let logged_out = ["invalid auth token", "revision of auth store is old"];
        if status.code() == Code::Unauthenticated || logged_out.iter().any(|part| text.contains(part)) {
            return Fault::TokenRejected { endpoint, reason: text.into() };
        }
        match status.code() {
            // A learner cannot serve the call, but other members can. Up to etcd 3.5, the code was `Unavailable`.
            Code::FailedPrecondition if text.contains("not supported for learner") => {
                Fault::Broken { endpoint, reason: "this member is a learner".into() }
            }
            Code::OutOfRange if text.contains("compacted") => Fault::RevisionCompacted,
            Code::Unavailable
            | Code::DeadlineExceeded
            | Code::Cancelled
            | Code::Unknown
            | Code::Internal
            | Code::Aborted => {
                let behind = status.source().map(chain).filter(|behind| !behind.contains(text));
                let reason = behind.map_or_else(|| text.to_owned(), |behind| format!("{text}: {behind}"));
                Fault::Broken { endpoint, reason: explained(&reason) }
            }
            Code::PermissionDenied => {
                let reason = format!("{text}; grant etcd_user readwrite on Tartan's prefix");
                Fault::Denied { endpoint, reason }
            }
            // The request exceeds etcd's own limit, or that of its gRPC server, which is 512 KiB higher (`grpcOverheadBytes`).
            Code::InvalidArgument | Code::ResourceExhausted
                if text.contains("request is too large") || text.contains("message larger than max") =>
            {
                let reason = format!("{text}; start it with a larger --max-request-bytes");
                Fault::Denied { endpoint, reason }
            }
            Code::InvalidArgument if text.contains("authentication failed") => {
                let reason = format!("{text}; check etcd_user and etcd_password_file");
                Fault::Refused { endpoint, reason }
            }
            Code::InvalidArgument if text.contains(NO_USER) => {
                let reason = "authentication is required; set etcd_user and etcd_password_file".into();
                Fault::Refused { endpoint, reason }
            }
            _ => Fault::Refused { endpoint, reason: explained(text) },
        }
    }

    /// Adds a TLS hint to the error for a connection that the server closed. With TLS 1.3, the server checks the client
    /// certificate after the client considers itself connected (RFC 8446, section 4.4), so the reason for a rejection is lost.
    /// A TLS server also simply disconnects a plaintext client.
    ///
    /// `certificate` is `None` without TLS, and otherwise says whether a client certificate is configured.
    pub(crate) fn with_tls_hint(self, certificate: Option<bool>) -> Fault {
        let Fault::Broken { endpoint, reason } = self else { return self };
        let hint = match certificate {
            Some(true) => {
                "etcd may have rejected the client certificate; check etcd_cert and etcd's --trusted-ca-file"
            }
            Some(false) => "etcd may require a client certificate; set etcd_cert and etcd_key",
            None => "the server may require TLS, or may not be etcd; for TLS set etcd_ca",
        };
        Fault::Broken { endpoint, reason: format!("it closed the connection: {hint} ({reason})") }
    }

    /// Converts a connection error to a fault.
    pub(crate) fn of_connection(endpoint: &str, error: &(dyn Error + 'static)) -> Fault {
        Fault::Broken { endpoint: endpoint.into(), reason: explained(&chain(error)) }
    }
}

/// Wraps a fault in the [`StoreError::Unavailable`] that callers of the store receive.
pub(crate) fn unavailable(url: &EtcdUrl, fault: Fault) -> StoreError {
    StoreError::Unavailable { store: url.to_string(), source: Box::new(fault) }
}

/// Formats an error with its chain of causes, omitting repeated messages.
fn chain(error: &(dyn Error + 'static)) -> String {
    let mut texts: Vec<String> = Vec::new();
    let mut next = Some(error);
    while let Some(cause) = next {
        let text = cause.to_string();
        if !texts.iter().any(|before| before.contains(&text)) {
            texts.push(text);
        }
        next = cause.source();
    }
    texts.join(": ")
}

/// Returns the error text, with advice added if the cause is recognized.
fn explained(text: &str) -> String {
    // The layers of the gRPC client add nothing to what the operating system reports.
    if let Some((_, cause)) = text.rsplit_once("tcp connect error: ") {
        return cause.split(" (os error").next().unwrap_or(cause).to_lowercase();
    }
    let hints = [
        ("UnknownIssuer", "etcd's certificate is not signed by a CA in etcd_ca"),
        ("BadSignature", "etcd's certificate is not signed by a CA in etcd_ca"),
        ("not valid for name", "etcd's certificate does not match the host name in the URL"),
        ("certificate expired", "etcd's certificate has expired, or a clock is wrong"),
        ("certificate not valid yet", "etcd's certificate is not valid yet, or a clock is wrong"),
        ("CertificateExpired", "the client certificate has expired; renew etcd_cert"),
        ("InvalidContentType", "etcd does not use TLS; remove etcd_ca, or have etcd listen on https"),
        ("tls handshake eof", "etcd does not use TLS; remove etcd_ca, or have etcd listen on https"),
        ("CertificateRequired", "etcd requires a client certificate; set etcd_cert and etcd_key"),
        (
            "BadCertificate",
            "etcd rejected the client certificate; check etcd_cert and etcd's --trusted-ca-file",
        ),
        ("UnknownCA", "etcd rejected the client certificate; check etcd_cert and etcd's --trusted-ca-file"),
        ("frame with invalid size", "the server requires TLS, or is not etcd; for TLS set etcd_ca"),
        ("no leader", "etcd has no leader; check the other etcd members"),
        (
            "database space exceeded",
            "etcd's database is full: compact and defragment it, run etcdctl alarm disarm, and start it with \
             --auto-compaction-retention=1h",
        ),
    ];
    let known = hints.iter().find(|(part, _)| text.contains(part));
    known.map_or_else(|| text.to_owned(), |(_, hint)| format!("{hint} ({text})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn learner_error_is_retryable() {
        // The status codes that etcd 3.6 and 3.5 return (api/v3rpc/rpctypes/error.go).
        for code in [Code::FailedPrecondition, Code::Unavailable] {
            let status = Status::new(code, "etcdserver: rpc not supported for learner");
            assert!(Fault::of_status("a", &status).is_retryable(), "{code}");
        }
    }

    #[test]
    fn certificate_validity_errors_name_client_or_server() {
        for (text, told) in [
            ("received fatal alert: CertificateExpired", "renew etcd_cert"),
            ("invalid peer certificate: certificate not valid yet: verification time 0", "a clock is wrong"),
        ] {
            assert!(explained(text).contains(told), "{text}");
        }
    }

    #[test]
    fn denied_request_is_distinguished_from_refused_client() {
        for (code, text, is_denied) in [
            (Code::InvalidArgument, "etcdserver: request is too large", true),
            (Code::ResourceExhausted, "grpc: received message larger than max (1048700 vs. 589824)", true),
            (Code::PermissionDenied, "etcdserver: permission denied", true),
            (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded", false),
            (Code::ResourceExhausted, "etcdserver: too many requests", false),
            (Code::InvalidArgument, "etcdserver: authentication failed, invalid user ID or password", false),
        ] {
            let fault = Fault::of_status("a", &Status::new(code, text));
            assert_eq!(matches!(fault, Fault::Denied { .. }), is_denied, "{text}");
            assert!(!fault.is_retryable(), "{text}");
        }
    }

    #[test]
    fn a_full_database_is_explained() {
        let status = Status::new(Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded");
        let text = Fault::of_status("a", &status).to_string();
        assert!(
            text.contains("etcdctl alarm disarm") && text.contains("--auto-compaction-retention"),
            "{text}"
        );
    }
}
