//! An admission webhook that runs in pods. It admits pods, and rejects all other objects.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::process::Command;
use std::sync::Arc;
use std::thread;

use serde_json::{Value, json};
use tartan_kernel::netns;
use tartan_kubernetes::RunningPod;
use tartan_scenarios::run_command;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::{ServerConfig, ServerConnection, StreamOwned};

pub(crate) const PORT: u16 = 8443;
/// The message with which the webhook rejects a request.
pub(crate) const REFUSAL: &str = "the webhook has seen it";

/// The webhook behind one Service.
pub(crate) struct Webhook {
    config: Arc<ServerConfig>,
    /// How the API server calls the webhook.
    client: Value,
}

impl Webhook {
    pub(crate) fn new(namespace: &str, service: &str) -> Webhook {
        let identity = rcgen::generate_simple_self_signed([format!("{service}.{namespace}.svc")]).unwrap();
        let key = PrivateKeyDer::try_from(identity.signing_key.serialize_der()).unwrap();
        #[expect(
            deprecated,
            reason = "all of Tartan's TLS uses ring, which has no post-quantum key exchange"
        )]
        let config = ServerConfig::builder().with_no_client_auth();
        let config = Arc::new(config.with_single_cert(vec![identity.cert.der().clone()], key).unwrap());
        let encode = ["-c", r#"printf %s "$0" | base64 -w 0"#, &identity.cert.pem()];
        let authority = run_command(Command::new("sh").args(encode)).ok().stdout;
        Webhook {
            config,
            client: json!({"service": {"namespace": namespace, "name": service, "port": PORT}, "caBundle": authority}),
        }
    }

    /// Serves the webhook in a pod's network namespace until this process exits. Fails if the pod has ended, or serves it already.
    pub(crate) fn serve(&self, pod: &RunningPod) -> anyhow::Result<()> {
        let listener = netns::run_in(netns::open(&pod.netns)?.as_fd(), || TcpListener::bind(("::", PORT)))??;
        let config = self.config.clone();
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let config = config.clone();
                // Errors are ignored, because a failed call is retried.
                thread::spawn(move || answer(&config, stream));
            }
        });
        Ok(())
    }

    /// Returns the ValidatingWebhookConfiguration for new objects of a resource in these namespaces.
    pub(crate) fn configuration(&self, resource: &str, namespaces: &[&str]) -> Value {
        json!({
            "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
            "metadata": {"name": self.client["service"]["namespace"]},
            "webhooks": [{
                "name": "test.tartan.dev", "admissionReviewVersions": ["v1"], "sideEffects": "None", "timeoutSeconds": 2,
                "clientConfig": self.client,
                "namespaceSelector": {"matchExpressions": [{"key": "kubernetes.io/metadata.name", "operator": "In", "values": namespaces}]},
                "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": [resource]}],
            }],
        })
    }
}

/// Answers one request and closes the connection, so that each call opens a new one.
fn answer(config: &Arc<ServerConfig>, stream: TcpStream) -> io::Result<()> {
    let connection = ServerConnection::new(config.clone()).map_err(io::Error::other)?;
    let mut stream = BufReader::new(StreamOwned::new(connection, stream));
    let headers: Vec<String> =
        (&mut stream).lines().map_while(Result::ok).take_while(|it| !it.is_empty()).collect();
    let length = headers.iter().find_map(|line| line.strip_prefix("Content-Length: ")?.parse().ok());
    let review: Value = serde_json::from_reader((&mut stream).take(length.unwrap_or(0)))?;
    let is_pod = review["request"]["kind"]["kind"] == "Pod";
    let response =
        json!({"uid": review["request"]["uid"], "allowed": is_pod, "status": {"message": REFUSAL}});
    let body = json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response})
        .to_string();
    let head = "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nConnection: close";
    write!(stream.get_mut(), "{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len())?;
    stream.get_mut().flush()
}
