//! Tests the sidecars' API client and metrics server against a mock API server with canned responses.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests panic on unexpected results")]

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread::spawn;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, ServerConfig, ServerConnection, SignatureScheme,
    StreamOwned,
};
use serde_json::{Value, json};
use tartan_kube_incluster::{ApiError, ApiServer, MetricsServer};
use tempfile::TempDir;

const NETWORKS: &str = "/apis/tartan.dev/v1alpha1/clusternetworks";

/// A mock handler. It takes the request's number, its method and path, and its body, and returns a status and a JSON object.
type Answer = fn(usize, &str, &Value) -> (u16, Value);

/// A mock API server, with the requests that it has received.
struct Api {
    server: ApiServer,
    asked: Arc<Mutex<Vec<(String, Value)>>>,
    _account: TempDir,
}

impl Api {
    /// Starts the server. `answer` handles each request, and requests are numbered from 0.
    fn new(answer: Answer) -> Api {
        let made = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]).unwrap();
        let account = tempfile::tempdir().unwrap();
        std::fs::write(account.path().join("ca.crt"), made.cert.pem()).unwrap();
        std::fs::write(account.path().join("token"), "own-token\n").unwrap();
        let key = PrivatePkcs8KeyDer::from(made.signing_key.serialize_der());
        #[expect(
            deprecated,
            reason = "all of Tartan's TLS uses ring, which has no post-quantum key exchange"
        )]
        let config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()));
        let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let config = Arc::new(config.with_single_cert(vec![made.cert.der().clone()], key.into()).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let asked = Arc::new(Mutex::new(Vec::new()));
        let seen = asked.clone();
        spawn(move || {
            for stream in listener.incoming() {
                let tls = ServerConnection::new(config.clone()).unwrap();
                let mut stream = BufReader::new(StreamOwned::new(tls, stream.unwrap()));
                let (head, body) = request(&mut stream);
                assert!(head.contains("authorization: Bearer own-token"), "{head}");
                let line = head.lines().next().unwrap().trim_end_matches(" HTTP/1.1").to_owned();
                let body = serde_json::from_slice(&body).unwrap_or(Value::Null);
                let mut seen = seen.lock().unwrap();
                let (status, object) = answer(seen.len(), &line, &body);
                seen.push((line, body));
                reply(stream.get_mut(), status, &object.to_string());
            }
        });
        let server = ApiServer::new("127.0.0.1".into(), port, account.path().into());
        Api { server, asked, _account: account }
    }

    fn asked(&self) -> Vec<String> {
        self.asked.lock().unwrap().iter().map(|(line, _)| line.clone()).collect()
    }
}

/// Reads an HTTP request, and returns its head and its body.
fn request(stream: &mut impl BufRead) -> (String, Vec<u8>) {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert!(stream.read_line(&mut head).unwrap() > 0, "{head}");
    }
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    stream.read_exact(&mut body).unwrap();
    (head, body)
}

fn reply(stream: &mut impl Write, status: u16, body: &str) {
    let length = body.len();
    write!(
        stream,
        "HTTP/1.1 {status} X\r\ncontent-type: text/x\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{body}"
    )
    .unwrap();
    stream.flush().unwrap();
}

#[test]
fn objects_are_listed_created_and_patched() {
    let api = Api::new(|number, _, _| match number {
        0 => (200, json!({"items": [{"kind": "x"}]})),
        1 => (201, json!({})),
        _ => (403, json!({"message": "may not patch"})),
    });
    assert_eq!(api.server.list(NETWORKS).unwrap(), [json!({"kind": "x"})]);
    api.server.create(NETWORKS, &json!({"kind": "ClusterNetwork"})).unwrap();
    let error = api.server.patch(NETWORKS, &json!({})).unwrap_err();
    assert!(
        matches!(&error, ApiError::Refused { status: 403, message, .. } if message == "may not patch"),
        "{error}"
    );
    assert_eq!(api.asked(), ["GET", "POST", "PATCH"].map(|method| format!("{method} {NETWORKS}")));
    assert_eq!(api.asked.lock().unwrap()[1].1, json!({"kind": "ClusterNetwork"}));
}

/// Handles token and access reviews. The tokens `prometheus` and `visitor` are valid, and only `prometheus` may read metrics.
fn reviews(_: usize, line: &str, review: &Value) -> (u16, Value) {
    let token = review["spec"]["token"].as_str().unwrap_or_default();
    let status = match line {
        "POST /apis/authentication.k8s.io/v1/tokenreviews" => {
            let is_known = ["prometheus", "visitor"].contains(&token);
            json!({"authenticated": is_known, "user": {"username": token, "groups": ["g"]}})
        }
        "POST /apis/authorization.k8s.io/v1/subjectaccessreviews" => {
            let spec = &review["spec"];
            let wanted = json!({"path": "/metrics", "verb": "get"});
            assert_eq!((&spec["nonResourceAttributes"], &spec["groups"]), (&wanted, &json!(["g"])));
            json!({"allowed": spec["user"] == "prometheus"})
        }
        _ => return (404, json!({})),
    };
    (201, json!({"status": status}))
}

#[test]
fn metrics_are_served_only_to_authorized_tokens() {
    let agent = TcpListener::bind("127.0.0.1:0").unwrap();
    let agent_address = agent.local_addr().unwrap();
    spawn(move || {
        for stream in agent.incoming() {
            let mut stream = BufReader::new(stream.unwrap());
            let (head, _) = request(&mut stream);
            assert!(head.starts_with("GET /metrics ") && !head.contains("prometheus"), "{head}");
            reply(stream.get_mut(), 200, "tartan_ready 1\n");
        }
    });
    let api = Api::new(reviews);
    let loopback = SocketAddr::from(([127, 0, 0, 1], 0));
    let server = MetricsServer::bind(loopback, agent_address, api.server.clone()).unwrap();
    let address = server.address().unwrap();
    spawn(move || server.run().err());
    let get = |path: &str, token: &str| get(address, path, token);
    assert!(get("/metrics", "").starts_with("HTTP/1.1 401 "));
    assert!(get("/healthz", "prometheus").starts_with("HTTP/1.1 404 "));
    assert_eq!(api.asked().len(), 0);
    assert!(get("/metrics", "stranger").starts_with("HTTP/1.1 401 "));
    assert!(get("/metrics", "visitor").starts_with("HTTP/1.1 403 "));
    for _ in 0..2 {
        let answer = get("/metrics", "prometheus");
        assert!(
            answer.starts_with("HTTP/1.1 200 ") && answer.ends_with("\r\n\r\ntartan_ready 1\n"),
            "{answer}"
        );
        assert!(answer.contains("content-type: text/x\r\n"), "{answer}");
    }
    // One API request for the invalid token, two for each valid token, and none for the repeated request, which is cached.
    assert_eq!(api.asked().len(), 5);
}

/// Sends a GET request without verifying the server's certificate, as Prometheus does.
fn get(address: SocketAddr, path: &str, token: &str) -> String {
    #[expect(deprecated, reason = "all of Tartan's TLS uses ring, which has no post-quantum key exchange")]
    let provider = Arc::new(ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider.clone());
    let config = config.with_safe_default_protocol_versions().unwrap().dangerous();
    let config = config
        .with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate(provider)))
        .with_no_client_auth();
    let name = ServerName::from(address.ip());
    let tls = ClientConnection::new(Arc::new(config), name).unwrap();
    let mut stream = StreamOwned::new(tls, TcpStream::connect(address).unwrap());
    let login = if token.is_empty() { String::new() } else { format!("Authorization: Bearer {token}\r\n") };
    write!(stream, "GET {path} HTTP/1.1\r\nHost: x\r\n{login}\r\n").unwrap();
    let mut answer = Vec::new();
    // The server may close the connection without a TLS close_notify, which causes an error after the complete response.
    let _ = stream.read_to_end(&mut answer);
    String::from_utf8(answer).unwrap()
}

#[derive(Debug)]
struct AcceptAnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signed, &self.0.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signed, &self.0.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
