//! Tests that a client that behaves like Envoy always gets either a verdict or an error, whatever it sends.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

use std::io::Read;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::Duration;

use tartan_authz::{Answer, Check, Judge, MAX_CALLS, MAX_CONNECTIONS, MAX_MESSAGE, Reply, Server};
use tartan_testkit::authz_client::{CHECK, OK, Proxy, UNAVAILABLE, field, framed, header, peer, request};
use tempfile::TempDir;

/// Status codes of gRPC.
const INVALID_ARGUMENT: &str = "3";
const RESOURCE_EXHAUSTED: &str = "8";
const UNIMPLEMENTED: &str = "12";

struct FnAuthorizer<F>(F);

impl<F: Fn(u64, Check, Reply) + Send + Sync + 'static> Judge for FnAuthorizer<F> {
    fn judge(&self, pod: u64, check: Check, reply: Reply) {
        (self.0)(pod, check, reply);
    }
}

/// A server with the sockets of its pods.
struct Pods {
    server: Server,
    folder: TempDir,
}

impl Pods {
    fn new(judge: impl Fn(u64, Check, Reply) + Send + Sync + 'static) -> Pods {
        let server = Server::start(Arc::new(FnAuthorizer(judge))).unwrap();
        let pods = Pods { server, folder: TempDir::new().unwrap() };
        pods.open(1);
        pods
    }

    fn open(&self, pod: u64) {
        self.server.open(pod, UnixListener::bind(self.socket(pod)).unwrap()).unwrap();
    }

    fn socket(&self, pod: u64) -> PathBuf {
        self.folder.path().join(pod.to_string())
    }

    fn proxy(&self, pod: u64) -> Proxy {
        Proxy::connect(&self.socket(pod))
    }
}

#[test]
fn checks_are_decoded_and_responses_name_the_deciding_rule() {
    let told = Arc::new(Mutex::new(Vec::new()));
    let heard = told.clone();
    let pods = Pods::new(move |pod, check: Check, reply| {
        let is_get = check.http.as_ref().is_none_or(|http| http.method == "GET");
        heard.lock().unwrap().push((pod, check));
        let rule = "shop/web, rule 0".to_owned();
        reply.send(if is_get { Answer::Allow(rule) } else { Answer::Deny(rule) });
    });
    let client = field(1, &peer("10.244.0.7", 99, "spiffe://frontend"));
    let ends = [client, field(2, &peer("::ffff:10.244.0.9", 80, "me"))].concat();
    let http = |method: &str| {
        let forwarded = header("x-forwarded-client-cert", "URI=forged,By=x;URI=spiffe://frontend");
        let (path, host) = (field(4, b"/api?q=1"), field(5, b"example.com"));
        let http = [field(2, method.as_bytes()), header("cookie", "secret"), forwarded, path, host].concat();
        field(4, &field(2, &http))
    };
    let mut proxy = pods.proxy(1);
    for (request, code) in [(http("GET"), &[][..]), (http("POST"), &[8, 7][..]), (Vec::new(), &[][..])] {
        let (status, message) = proxy.check(&[ends.clone(), request].concat());
        assert_eq!(status, OK);
        // The response starts with the status, and has the rule in its metadata.
        assert!(message[5..].starts_with(&field(1, code)), "{message:?}");
        assert!(message.ends_with(b"shop/web, rule 0"), "{message:?}");
    }
    let told = told.lock().unwrap();
    let (pod, check) = &told[0];
    assert_eq!((*pod, check.client), (1, Some("10.244.0.7:99".parse().unwrap())));
    assert_eq!(check.server, Some("10.244.0.9:80".parse().unwrap()));
    assert_eq!((check.principal.as_str(), check.own_principal.as_str()), ("spiffe://frontend", "me"));
    assert_eq!(check.forwarded, "spiffe://frontend");
    let http = check.http.as_ref().unwrap();
    assert_eq!([&http.method, &http.path, &http.host], ["GET", "/api?q=1", "example.com"]);
    assert_eq!(told[2].1, Check { http: None, forwarded: String::new(), ..check.clone() });
}

#[test]
fn failures_are_errors_and_not_denials() {
    let pods = Pods::new(|_, check: Check, reply| match check.principal.as_str() {
        "dropped" => drop(reply),
        _ => reply.send(Answer::Unavailable),
    });
    let mut proxy = pods.proxy(1);
    for principal in ["dropped", "unavailable"] {
        let answer = proxy.check(&field(1, &peer("10.244.0.7", 99, principal)));
        assert_eq!(answer, (UNAVAILABLE.to_owned(), Vec::new()), "{principal}");
    }
    let mut status = |method, body| proxy.call(method, body).unwrap().0;
    assert_eq!(status("/envoy.service.auth.v2.Authorization/Check", framed(&[])), UNIMPLEMENTED);
    let compressed = [&[1][..], &framed(&[])[1..]].concat();
    for wrong in [vec![], vec![0; 4], vec![0, 0, 0, 0, 9], compressed, framed(&[0xff; 9]), vec![0; 10]] {
        assert_eq!(status(CHECK, wrong.clone()), INVALID_ARGUMENT, "{wrong:?}");
    }
    assert_eq!(status(CHECK, framed(&[0].repeat(MAX_MESSAGE))), RESOURCE_EXHAUSTED);
    // The connection is still usable after these errors.
    assert_eq!(proxy.check(&[]).0, UNAVAILABLE);
}

#[test]
fn a_reply_can_resume_on_the_server_thread() {
    let pods = Pods::new(|_, _, reply| {
        thread::spawn(|| {
            reply.resume(|reply| {
                let thread = thread::current().name().unwrap_or_default().to_owned();
                reply.send(Answer::Allow(thread));
            });
        });
    });
    assert!(pods.proxy(1).check(&[]).1.ends_with(b"authorizer"));
}

#[test]
fn closing_a_pod_closes_its_connections() {
    let pods = Pods::new(|_, _, reply| reply.send(Answer::Allow(String::new())));
    pods.open(2);
    let (mut one, mut other) = (pods.proxy(1), pods.proxy(2));
    assert_eq!([one.check(&[]).0, other.check(&[]).0], [OK, OK]);
    let mut silent = UnixStream::connect(pods.socket(1)).unwrap();
    pods.server.close(1);
    assert!(one.call(CHECK, framed(&[])).is_err());
    // Reading returns the server's initial frames and then the end of the stream, instead of blocking.
    silent.read_to_end(&mut Vec::new()).ok();
    assert!(UnixStream::connect(pods.socket(1)).is_err(), "the listener must be closed");
    assert_eq!(other.check(&[]).0, OK);
}

#[test]
fn a_connection_survives_calls_canceled_while_the_thread_is_busy() {
    let (begun, begins) = mpsc::channel();
    let gate = Arc::new(Mutex::new(()));
    let passed = gate.clone();
    let pods = Pods::new(move |_, _, reply| {
        begun.send(()).unwrap();
        drop(passed.lock().unwrap());
        reply.send(Answer::Allow(String::new()));
    });
    let mut proxy = pods.proxy(1);
    assert_eq!(proxy.check(&[]).0, OK);
    begins.recv().unwrap();
    let closed = gate.lock().unwrap();
    proxy.runtime.block_on(async {
        let call = || {
            let mut sender = proxy.sender.clone();
            async move { sender.send_request(request(CHECK, framed(&[]))).await }
        };
        tokio::spawn(call());
        while begins.try_recv().is_err() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        // The server's thread is blocked, so these calls time out before it accepts them.
        let given_up = |_| tokio::spawn(tokio::time::timeout(Duration::from_millis(200), call()));
        let calls: Vec<_> = (0..100).map(given_up).collect();
        for call in calls {
            assert!(call.await.unwrap().is_err(), "the call must time out");
        }
        // Give the proxy time to send its stream resets.
        tokio::time::sleep(Duration::from_millis(200)).await;
    });
    drop(closed);
    assert_eq!(proxy.call(CHECK, framed(&[])).unwrap().0, OK);
}

#[test]
fn connections_and_open_calls_are_limited_per_pod() {
    let open = Arc::new(Mutex::new(Vec::new()));
    let kept = open.clone();
    let pods = Pods::new(move |pod, _, reply| match pod {
        1 => kept.lock().unwrap().push(reply),
        _ => reply.send(Answer::Allow(String::new())),
    });
    pods.open(2);
    let (busy, mut next, mut other) = (pods.proxy(1), pods.proxy(1), pods.proxy(2));
    busy.runtime.block_on(async {
        for _ in 0..MAX_CALLS {
            let mut sender = busy.sender.clone();
            tokio::spawn(async move { sender.send_request(request(CHECK, framed(&[]))).await });
        }
        while open.lock().unwrap().len() < MAX_CALLS {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    assert_eq!(next.check(&[]).0, UNAVAILABLE, "the proxy may try again");
    assert_eq!(other.check(&[]).0, OK, "another pod has its own quota");
    // The pod already has two connections.
    let connect = |_| UnixStream::connect(pods.socket(1)).unwrap();
    let _connections: Vec<UnixStream> = (2..MAX_CONNECTIONS).map(connect).collect();
    let mut surplus = connect(0);
    surplus.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    assert_eq!(surplus.read(&mut [0]).unwrap(), 0, "the excess connection must be closed without any data");
}
