//! An admission webhook that runs in a pod and rejects every new ConfigMap in its namespace.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::thread;

use serde_json::{Value, json};
use tartan_kubernetes::RunningPod;
use tartan_scenarios::{inside, run_command};
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::{ServerConfig, ServerConnection, StreamOwned};

pub(crate) const PORT: u16 = 8443;
/// The message with which the webhook rejects a request.
pub(crate) const REFUSAL: &str = "the webhook has seen it";

/// Serves the webhook in the pod's network namespace until this process exits. Returns the ValidatingWebhookConfiguration that
/// makes the API server call it through a Service.
pub(crate) fn serve(pod: &RunningPod, namespace: &str, service: &str) -> Value {
    let identity = rcgen::generate_simple_self_signed([format!("{service}.{namespace}.svc")]).unwrap();
    let key = PrivateKeyDer::try_from(identity.signing_key.serialize_der()).unwrap();
    let config = ServerConfig::builder().with_no_client_auth();
    let config = Arc::new(config.with_single_cert(vec![identity.cert.der().clone()], key).unwrap());
    let listener = inside(&pod.netns, || TcpListener::bind(("::", PORT))).unwrap();
    // Errors are ignored, because a failed call is retried.
    thread::spawn(move || listener.incoming().flatten().for_each(|stream| drop(answer(&config, stream))));
    let encode = ["-c", r#"printf %s "$0" | base64 -w 0"#, &identity.cert.pem()];
    let authority = run_command(Command::new("sh").args(encode)).ok().stdout;
    json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": namespace},
        "webhooks": [{
            "name": "refuse.tartan.dev", "admissionReviewVersions": ["v1"], "sideEffects": "None", "timeoutSeconds": 2,
            "clientConfig": {"service": {"namespace": namespace, "name": service, "port": PORT}, "caBundle": authority},
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}},
            "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["configmaps"]}],
        }],
    })
}

/// Answers one request and closes the connection, so that each call opens a new one.
fn answer(config: &Arc<ServerConfig>, stream: TcpStream) -> io::Result<()> {
    let connection = ServerConnection::new(config.clone()).map_err(io::Error::other)?;
    let mut stream = BufReader::new(StreamOwned::new(connection, stream));
    let headers: Vec<String> =
        (&mut stream).lines().map_while(Result::ok).take_while(|it| !it.is_empty()).collect();
    let length = headers.iter().find_map(|line| line.strip_prefix("Content-Length: ")?.parse().ok());
    let review: Value = serde_json::from_reader((&mut stream).take(length.unwrap_or(0)))?;
    let response = json!({"uid": review["request"]["uid"], "allowed": false, "status": {"message": REFUSAL}});
    let body = json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response})
        .to_string();
    let head = "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nConnection: close";
    write!(stream.get_mut(), "{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len())?;
    stream.get_mut().flush()
}
