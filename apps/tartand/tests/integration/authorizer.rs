//! Tests of the thread between pods' proxies and the event loop: when it queries the loop, what it caches, and that a
//! failure is never returned as a verdict.

use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Instant;

use tartan_decide::{AnswerLifetime, CacheInvalidation, ProxyAnswer, ProxyQuestion, RequestRules};
use tartan_model::AttachmentKey;
use tartan_testkit::authz_client::{CHECK, OK, Proxy, UNAVAILABLE, field, framed, peer};
use tartand::authorizer::{AnswerCallback, Authorizer, AuthorizerThread, QuestionSink};
use tartand::metrics::Metrics;
use tempfile::TempDir;

/// An authorizer thread with one pod, and a fake event loop that replies to every query with `answer`.
struct Setup {
    authorizer: AuthorizerThread,
    answer: Arc<Mutex<ProxyAnswer>>,
    questions: Arc<AtomicUsize>,
    folder: TempDir,
}

impl Setup {
    fn new(answer: ProxyAnswer) -> Setup {
        let (answer, questions) = (Arc::new(Mutex::new(answer)), Arc::new(AtomicUsize::new(0)));
        let (sender, asked) = channel::<(ProxyQuestion, AnswerCallback)>();
        let (given, count) = (answer.clone(), questions.clone());
        thread::spawn(move || {
            for (_, answered) in asked {
                count.fetch_add(1, Ordering::Relaxed);
                answered(given.lock().unwrap().clone());
            }
        });
        let ask = move |question: ProxyQuestion, answered: AnswerCallback| {
            sender.send((question, answered)).is_ok()
        };
        Setup::with(Arc::new(ask), answer, questions)
    }

    fn with(ask: QuestionSink, answer: Arc<Mutex<ProxyAnswer>>, questions: Arc<AtomicUsize>) -> Setup {
        let authorizer = AuthorizerThread::new(ask, Arc::new(Metrics::new()));
        let setup = Setup { authorizer, answer, questions, folder: TempDir::new().unwrap() };
        let listener = UnixListener::bind(setup.socket()).unwrap();
        setup.authorizer.open(&pod(), listener).unwrap();
        setup
    }

    fn socket(&self) -> PathBuf {
        self.folder.path().join("authz")
    }

    fn proxy(&self) -> Proxy {
        Proxy::connect(&self.socket())
    }

    fn questions(&self) -> usize {
        self.questions.load(Ordering::Relaxed)
    }
}

fn pod() -> AttachmentKey {
    AttachmentKey { container: "web".parse().unwrap(), interface: "eth0".parse().unwrap() }
}

fn allows(lasts: AnswerLifetime) -> ProxyAnswer {
    ProxyAnswer::Rules { rules: RequestRules::default(), lifetime: lasts }
}

/// Returns Envoy's protobuf attributes for a GET request from `client`.
fn request(client: &str) -> Vec<u8> {
    let http = [field(2, b"GET"), field(4, b"/admin?token=1")].concat();
    let ends = [field(1, &peer(client, 99, "")), field(2, &peer("10.244.0.9", 80, ""))].concat();
    [ends, field(4, &field(2, &http))].concat()
}

#[test]
fn the_event_loop_is_asked_again_when_something_has_changed() {
    let setup = Setup::new(allows(AnswerLifetime::UntilEndpointsChange));
    let mut proxy = setup.proxy();
    assert!(!setup.authorizer.has_asked(&pod()));
    for _ in 0..3 {
        let (status, message) = proxy.check(&request("10.244.0.7"));
        assert!(status == OK && message.ends_with(b"no policy"), "{message:?}");
    }
    assert!(setup.authorizer.has_asked(&pod()));
    assert_eq!(setup.questions(), 1);
    *setup.answer.lock().unwrap() = ProxyAnswer::OtherAccount { account: "shop/frontend".into() };
    setup.authorizer.forget(&CacheInvalidation::All);
    let start = Instant::now();
    let (status, message) = proxy.check(&request("10.244.0.7"));
    assert!(status == OK && message.ends_with(b"shop/frontend"), "{message:?}");
    assert_eq!(setup.questions(), 2);
    let refused = setup.authorizer.refused(start);
    assert_eq!((refused.len(), refused[0].count), (1, 1));
    assert_eq!(refused[0].account.as_deref(), Some("shop/frontend"));
    assert_eq!(refused[0].http.as_ref().unwrap().path, "/admin");
}

#[test]
fn answers_that_depend_on_the_clients_port_are_not_cached() {
    let setup = Setup::new(allows(AnswerLifetime::ThisConnection));
    let mut proxy = setup.proxy();
    for count in 1..4 {
        assert_eq!(proxy.check(&request("10.244.0.7")).0, OK);
        assert_eq!(setup.questions(), count);
    }
}

#[test]
fn without_an_answer_the_proxy_gets_an_error() {
    let unknown = Setup::new(ProxyAnswer::Unknown);
    let nobody: QuestionSink = Arc::new(|_: ProxyQuestion, _: AnswerCallback| false);
    let ended = Setup::with(nobody, Arc::new(Mutex::new(ProxyAnswer::Unknown)), Arc::default());
    // The client has the node's address, but the node knows no such connection, so the real client is unknown.
    let stranger = Setup::new(ProxyAnswer::OwnNode);
    for setup in [&unknown, &ended, &stranger] {
        let answer = setup.proxy().check(&request("10.244.0.7"));
        assert_eq!(answer, (UNAVAILABLE.to_owned(), Vec::new()));
    }
    // An empty request has no source and no destination.
    assert_eq!(unknown.proxy().check(&[]).0, UNAVAILABLE);
    assert!(unknown.authorizer.refused(Instant::now()).is_empty(), "nothing was refused");
}

#[test]
fn closing_a_pod_closes_its_socket_and_connections() {
    let setup = Setup::new(allows(AnswerLifetime::UntilEndpointsChange));
    let mut proxy = setup.proxy();
    assert_eq!(proxy.check(&request("10.244.0.7")).0, OK);
    setup.authorizer.close(&pod());
    assert!(proxy.call(CHECK, framed(&field(1, &request("10.244.0.7")))).is_err());
    assert!(UnixStream::connect(setup.socket()).is_err());
    assert!(!setup.authorizer.has_asked(&pod()));
}
