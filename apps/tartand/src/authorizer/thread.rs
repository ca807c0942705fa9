//! The thread that answers proxies, and its questions to the event loop.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::net::UnixListener;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use tartan_authz::{Answer, Check, Judge, Reply, Server};
use tartan_decide::{
    AnswerLifetime, CacheInvalidation, NormalizedRequest, ProxyAnswer, ProxyQuestion, ProxyRequest,
    RefusedRequest, Step,
};
use tartan_kernel::{ClientLookup, KernelError};
use tartan_model::{AttachmentKey, Verdict};
use tartan_objects::call::HttpRequest;
use tracing::debug;

use crate::authorizer::cache::{Answers, Found};
use crate::authorizer::refused::RefusedCalls;
use crate::authorizer::{Authorizer, QuestionSink};
use crate::metrics::Metrics;

/// Answers proxies on a thread, which there is once a pod has one.
pub struct AuthorizerThread {
    judge: Arc<ProxyJudge>,
    server: Mutex<Option<Arc<Server>>>,
}

/// Judges requests; shared by the thread and the event loop.
struct ProxyJudge {
    ask: QuestionSink,
    metrics: Arc<Metrics>,
    state: Mutex<State>,
    /// Opened when somebody seems to be this node.
    clients: Mutex<Option<ClientLookup>>,
}

#[derive(Default)]
struct State {
    /// The pods that are answered, by their number at the server.
    pods: BTreeMap<u64, Pod>,
    last: u64,
    answers: Answers<(Request, Reply)>,
    refused: RefusedCalls,
}

struct Pod {
    key: AttachmentKey,
    has_asked: bool,
}

/// A request, or a TCP connection, that a proxy asks about.
struct Request {
    question: ProxyQuestion,
    http: Option<HttpRequest>,
    since: Instant,
}

/// The server's end of it.
struct SharedJudge(Arc<ProxyJudge>);

impl AuthorizerThread {
    /// Answers by what the event loop says.
    pub fn new(ask: QuestionSink, metrics: Arc<Metrics>) -> AuthorizerThread {
        let (state, clients) = (Mutex::default(), Mutex::default());
        let judge = Arc::new(ProxyJudge { ask, metrics, state, clients });
        AuthorizerThread { judge, server: Mutex::default() }
    }

    fn server(&self) -> io::Result<Arc<Server>> {
        let mut server = lock(&self.server);
        if let Some(server) = server.as_ref() {
            return Ok(server.clone());
        }
        let started = Arc::new(Server::start(Arc::new(SharedJudge(self.judge.clone())))?);
        *server = Some(started.clone());
        Ok(started)
    }
}

impl Authorizer for AuthorizerThread {
    fn open(&self, pod: &AttachmentKey, listener: UnixListener) -> io::Result<()> {
        let server = self.server()?;
        let number = {
            let mut state = self.judge.state();
            state.last += 1;
            let number = state.last;
            state.pods.insert(number, Pod { key: pod.clone(), has_asked: false });
            number
        };
        server.open(number, listener).inspect_err(|_| drop(self.judge.state().pods.remove(&number)))
    }

    fn close(&self, pod: &AttachmentKey) {
        let closed: Vec<u64> = {
            let mut state = self.judge.state();
            state.answers.close(pod);
            state.pods.extract_if(.., |_, other| other.key == *pod).map(|(number, _)| number).collect()
        };
        // The thread may need the state until it has closed everything.
        let server = lock(&self.server).clone();
        closed.iter().for_each(|number| server.iter().for_each(|server| server.close(*number)));
    }

    fn forget(&self, touched: &CacheInvalidation) {
        self.judge.state().answers.forget(touched);
    }

    fn has_asked(&self, pod: &AttachmentKey) -> bool {
        self.judge.state().pods.values().any(|other| other.key == *pod && other.has_asked)
    }

    fn refused(&self, start: Instant) -> Vec<RefusedRequest> {
        self.judge.state().refused.since(start)
    }
}

impl Judge for SharedJudge {
    fn judge(&self, pod: u64, check: Check, reply: Reply) {
        let since = Instant::now();
        match self.0.request(pod, check, since) {
            Some(request) => self.0.look_up(request, reply),
            // Its proxy is set up in a way in which nobody can say whose connection it is.
            None => self.0.finish(since, reply, Answer::Unavailable),
        }
    }
}

impl ProxyJudge {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// The question behind a request; None if it does not name both ends.
    fn request(&self, pod: u64, check: Check, since: Instant) -> Option<Request> {
        let Check { client, server, principal, own_principal, forwarded, http } = check;
        let proxy = {
            let mut state = self.state();
            let pod = state.pods.get_mut(&pod)?;
            pod.has_asked = true;
            pod.key.clone()
        };
        let (client, server) = (client?, server?);
        let question = ProxyQuestion {
            proxy,
            client: client.ip(),
            is_original_client: false,
            client_port: client.port(),
            server,
            principal,
            own_principal,
            forwarded_principal: forwarded,
        };
        Some(Request { question, http, since })
    }

    /// Answers a request by what is known about its connection, or once the event loop has said it.
    fn look_up(self: &Arc<Self>, request: Request, reply: Reply) {
        let question = request.question.clone();
        let found = self.state().answers.find(&question, (request, reply));
        match found {
            Found::Answer((request, reply), answer) => self.conclude(request, reply, &answer),
            Found::Waits(None) => {}
            Found::Waits(Some(number)) => self.ask(question, number),
            Found::Surplus((request, reply)) => self.finish(request.since, reply, Answer::Unavailable),
        }
    }

    /// Asks the event loop for all requests that wait for this.
    fn ask(self: &Arc<Self>, question: ProxyQuestion, number: u64) {
        let (judge, asked) = (self.clone(), question.clone());
        let take_in = move |answer: ProxyAnswer| {
            let answer = Arc::new(answer);
            let waiting = judge.state().answers.put(number, &asked, &answer);
            for (request, reply) in waiting {
                let (judge, answer, port) = (judge.clone(), answer.clone(), asked.client_port);
                // The event loop has other things to do.
                reply.resume(move |reply| match &*answer {
                    ProxyAnswer::Rules { lifetime: AnswerLifetime::ThisConnection, .. }
                        if request.question.client_port != port =>
                    {
                        judge.ask_alone(request, reply);
                    }
                    answer => judge.conclude(request, reply, answer),
                });
            }
        };
        if !(self.ask)(question.clone(), Box::new(take_in)) {
            // The agent is stopping: without a reply the proxies get an error.
            let unknown = Arc::new(ProxyAnswer::Unknown);
            drop(self.state().answers.put(number, &question, &unknown));
        }
    }

    /// Asks for one request, where the client's port makes a difference.
    fn ask_alone(self: &Arc<Self>, request: Request, reply: Reply) {
        let (judge, question) = (self.clone(), request.question.clone());
        let conclude = move |answer: ProxyAnswer| {
            reply.resume(move |reply| judge.conclude(request, reply, &answer));
        };
        // If the agent is stopping, the reply is dropped, which is an error for the proxy.
        let _ = (self.ask)(question, Box::new(conclude));
    }

    fn conclude(self: &Arc<Self>, request: Request, reply: Reply, answer: &ProxyAnswer) {
        let answer = match answer {
            ProxyAnswer::Unknown => Answer::Unavailable,
            ProxyAnswer::OwnNode => match self.origin(&request.question) {
                Ok(Some(client)) => {
                    let question = ProxyQuestion { client, is_original_client: true, ..request.question };
                    return self.look_up(Request { question, ..request }, reply);
                }
                // Anybody whose address was translated may have opened it, and called another port than the proxy says.
                Ok(None) => {
                    let ProxyQuestion { client, client_port, server, .. } = &request.question;
                    debug!(
                        "this node tracks no connection from {client} port {client_port} to {server}; if connections \
                         are redirected to the proxy, the proxy needs the listener filter original_dst"
                    );
                    Answer::Unavailable
                }
                Err(error) => {
                    debug!("cannot identify the client of {}: {error}", request.question.server);
                    Answer::Unavailable
                }
            },
            ProxyAnswer::OtherAccount { account } => {
                self.note_refused(&request, Some(account.as_str()), None);
                Answer::Deny(format!("a certificate of {account}"))
            }
            ProxyAnswer::Rules { rules: calls, by_istio, .. } => {
                let http = request.http.as_ref().map(NormalizedRequest::from);
                match calls.evaluate(&ProxyRequest { http, by_istio: *by_istio }) {
                    (Verdict::Allow, step) => Answer::Allow(rule_of(step)),
                    (Verdict::Deny, step) => {
                        self.note_refused(&request, None, step);
                        Answer::Deny(rule_of(step))
                    }
                }
            }
        };
        self.finish(request.since, reply, answer);
    }

    /// Where a connection was opened that seems to come from this node; None if the node does not know it.
    fn origin(&self, question: &ProxyQuestion) -> Result<Option<IpAddr>, KernelError> {
        let mut clients = lock(&self.clients);
        if clients.is_none() {
            *clients = Some(ClientLookup::open()?);
        }
        let client = SocketAddr::new(question.client, question.client_port);
        clients.as_mut().map_or(Ok(None), |clients| clients.client_of(client, question.server))
    }

    fn note_refused(&self, request: &Request, account: Option<&str>, by: Option<&Step>) {
        let ends = (request.question.client, request.question.server);
        self.state().refused.note(ends, request.http.as_ref(), account, by, request.since);
    }

    fn finish(&self, since: Instant, reply: Reply, answer: Answer) {
        let outcome = match answer {
            Answer::Allow(_) => "allowed",
            Answer::Deny(_) => "denied",
            Answer::Unavailable => "error",
        };
        self.metrics.record_authorization(outcome, since.elapsed());
        reply.send(answer);
    }
}

/// The rule that decides, as Envoy's access log shows it.
fn rule_of(step: Option<&Step>) -> String {
    match step {
        Some(Step { policy, rule: Some(rule), .. }) => format!("{policy}, rule {rule}"),
        Some(Step { policy, .. }) => format!("{policy}, no rule"),
        None => "no policy".into(),
    }
}

fn lock<T>(of: &Mutex<T>) -> MutexGuard<'_, T> {
    of.lock().unwrap_or_else(PoisonError::into_inner)
}
