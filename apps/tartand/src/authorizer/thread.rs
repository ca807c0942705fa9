//! The thread that answers proxies' authorization requests, and queries the event loop on a cache miss.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use tartan_api::flows::ProxiedRequest;
use tartan_authz::{Answer, Check, Judge, Reply, Server};
use tartan_decide::{
    AnswerLifetime, CacheInvalidation, NormalizedRequest, ProxyAnswer, ProxyQuestion, ProxyRequest,
    RefusedRequest, Step,
};
use tartan_flows::Asked;
use tartan_kernel::{ClientLookup, KernelError};
use tartan_model::{AttachmentKey, Verdict};
use tartan_objects::http::HttpRequest;
use tracing::debug;

use crate::authorizer::cache::{Answers, Lookup};
use crate::authorizer::refused::{DeniedRequests, shortened};
use crate::authorizer::{AskedRequests, Authorizer, QuestionSink};
use crate::metrics::Metrics;
use crate::state::unix_micros;

/// An [`Authorizer`] with its own thread, which starts when the first pod has a proxy.
pub struct AuthorizerThread {
    evaluator: Arc<Evaluator>,
    server: Mutex<Option<Arc<Server>>>,
}

/// Evaluates authorization requests. The server's thread and the event loop share it.
struct Evaluator {
    ask: QuestionSink,
    metrics: Arc<Metrics>,
    state: Mutex<State>,
    /// Finds the real client of connections that seem to come from this node. It is opened on first use.
    clients: Mutex<Option<ClientLookup>>,
}

#[derive(Default)]
struct State {
    /// The served pods, by the number that identifies their listener in the server.
    pods: BTreeMap<u64, Pod>,
    last: u64,
    answers: Answers<(Request, Reply)>,
    refused: DeniedRequests,
    asked: AskedRequests,
}

struct Pod {
    key: AttachmentKey,
    has_asked: bool,
}

/// An HTTP request or a TCP connection that a proxy wants authorized.
struct Request {
    question: ProxyQuestion,
    http: Option<HttpRequest>,
    since: Instant,
}

/// The server's handle to the [`Evaluator`].
struct SharedEvaluator(Arc<Evaluator>);

impl AuthorizerThread {
    /// Creates an authorizer that sends its queries to the event loop through `ask`.
    pub fn new(ask: QuestionSink, metrics: Arc<Metrics>) -> AuthorizerThread {
        let (state, clients) = (Mutex::default(), Mutex::default());
        let evaluator = Arc::new(Evaluator { ask, metrics, state, clients });
        AuthorizerThread { evaluator, server: Mutex::default() }
    }

    fn server(&self) -> io::Result<Arc<Server>> {
        let mut server = self.server.lock();
        if let Some(server) = server.as_ref() {
            return Ok(server.clone());
        }
        let started = Arc::new(Server::start(Arc::new(SharedEvaluator(self.evaluator.clone())))?);
        *server = Some(started.clone());
        Ok(started)
    }
}

impl Authorizer for AuthorizerThread {
    fn open(&self, pod: &AttachmentKey, listener: UnixListener) -> io::Result<()> {
        let server = self.server()?;
        let number = {
            let mut state = self.evaluator.state();
            state.last += 1;
            let number = state.last;
            state.pods.insert(number, Pod { key: pod.clone(), has_asked: false });
            number
        };
        server.open(number, listener).inspect_err(|_| drop(self.evaluator.state().pods.remove(&number)))
    }

    fn close(&self, pod: &AttachmentKey) {
        let closed: Vec<u64> = {
            let mut state = self.evaluator.state();
            state.answers.close(pod);
            state.pods.extract_if(.., |_, other| other.key == *pod).map(|(number, _)| number).collect()
        };
        // Release the state's lock first, because the server's thread may need it while it closes the connections.
        let server = self.server.lock().clone();
        closed.iter().for_each(|number| server.iter().for_each(|server| server.close(*number)));
    }

    fn forget(&self, touched: &CacheInvalidation) {
        self.evaluator.state().answers.forget(touched);
    }

    fn has_asked(&self, pod: &AttachmentKey) -> bool {
        self.evaluator.state().pods.values().any(|other| other.key == *pod && other.has_asked)
    }

    fn take_asked(&self) -> AskedRequests {
        std::mem::take(&mut self.evaluator.state().asked)
    }

    fn refused(&self, start: Instant) -> Vec<RefusedRequest> {
        self.evaluator.state().refused.since(start)
    }
}

impl Judge for SharedEvaluator {
    fn judge(&self, pod: u64, check: Check, reply: Reply) {
        let since = Instant::now();
        match self.0.request(pod, check, since) {
            Some(request) => self.0.look_up(request, reply),
            // The connection cannot be identified: an address is missing, or the pod is no longer served.
            None => self.0.finish(since, reply, Answer::Unavailable),
        }
    }
}

impl Evaluator {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Converts a proxy's message to a [`Request`]. Returns `None` if the pod is unknown or an address is missing.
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

    /// Answers a request from the cache, or queries the event loop on a miss.
    fn look_up(self: &Arc<Self>, request: Request, reply: Reply) {
        let question = request.question.clone();
        let found = self.state().answers.find(&question, (request, reply));
        match found {
            Lookup::Answer((request, reply), answer) => self.conclude(request, reply, &answer),
            Lookup::Waits(None) => {}
            Lookup::Waits(Some(number)) => self.ask(question, number),
            Lookup::Overloaded((request, reply)) => self.finish(request.since, reply, Answer::Unavailable),
        }
    }

    /// Queries the event loop, and then answers all requests that wait for this query.
    fn ask(self: &Arc<Self>, question: ProxyQuestion, number: u64) {
        let (evaluator, asked) = (self.clone(), question.clone());
        let on_answer = move |answer: ProxyAnswer| {
            let answer = Arc::new(answer);
            let waiting = evaluator.state().answers.put(number, &asked, &answer);
            for (request, reply) in waiting {
                let (evaluator, answer, port) = (evaluator.clone(), answer.clone(), asked.client_port);
                // Continue on the server's thread, so that the event loop is not delayed.
                reply.resume(move |reply| match &*answer {
                    ProxyAnswer::Rules { lifetime: AnswerLifetime::ThisConnection, .. }
                        if request.question.client_port != port =>
                    {
                        evaluator.ask_uncached(request, reply);
                    }
                    answer => evaluator.conclude(request, reply, answer),
                });
            }
        };
        if !(self.ask)(question.clone(), Box::new(on_answer)) {
            // The agent is stopping. Drop the waiting requests, so that the proxies get an error.
            let unknown = Arc::new(ProxyAnswer::Unknown);
            drop(self.state().answers.put(number, &question, &unknown));
        }
    }

    /// Queries the event loop for a single request, bypassing the cache, because the answer depends on the client port.
    fn ask_uncached(self: &Arc<Self>, request: Request, reply: Reply) {
        let (evaluator, question) = (self.clone(), request.question.clone());
        let conclude = move |answer: ProxyAnswer| {
            reply.resume(move |reply| evaluator.conclude(request, reply, &answer));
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
                // The client is unknown. It could be any host whose address was translated, and it may have connected
                // to a different port than the proxy reports.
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
            ProxyAnswer::Rules { rules: calls, .. } => {
                let http = request.http.as_ref().map(NormalizedRequest::from);
                match calls.evaluate(&ProxyRequest { http, by_istio: false }) {
                    (Verdict::Allow, step) => Answer::Allow(rule_of(step)),
                    (Verdict::Deny, step) => {
                        self.note_refused(&request, None, step);
                        Answer::Deny(rule_of(step))
                    }
                }
            }
        };
        match answer {
            Answer::Allow(_) => self.note_asked(&request, Verdict::Allow),
            Answer::Deny(_) => self.note_asked(&request, Verdict::Deny),
            Answer::Unavailable => {}
        }
        self.finish(request.since, reply, answer);
    }

    fn note_asked(&self, Request { question, http, .. }: &Request, verdict: Verdict) {
        let request =
            http.as_ref().map(shortened).map(|it| ProxiedRequest { method: it.method, path: it.path });
        let asked = Asked {
            client: question.client,
            target: question.server,
            request: request.unwrap_or_default(),
            verdict,
        };
        self.state().asked.note(asked, unix_micros());
    }

    /// Returns the original source address of a connection that seems to come from this node, or `None` if the kernel
    /// does not know the connection.
    fn origin(&self, question: &ProxyQuestion) -> Result<Option<IpAddr>, KernelError> {
        let mut clients = self.clients.lock();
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

/// Describes the deciding rule for Envoy's access log.
fn rule_of(step: Option<&Step>) -> String {
    match step {
        Some(Step { policy, rule: Some(rule), .. }) => format!("{policy}, rule {rule}"),
        Some(Step { policy, .. }) => format!("{policy}, no rule"),
        None => "no policy".into(),
    }
}
