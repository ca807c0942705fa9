//! The authorization server, with one listener for each pod and HTTP/2 on its connections.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};
use tartan_threads::Runtime;
use tokio::net::{UnixListener as AsyncListener, UnixStream};
use tokio::task::JoinSet;
use tracing::debug;

use crate::call::{Body, CallQuotas, Failure, MAX_CALLS, response};
use crate::connection::{PacedSocket, Streams};
use crate::quota::{Limit, Quota};
use crate::reply::answer;
use crate::{Answer, Judge};

/// Maximum number of connections per pod. Further ones are closed immediately. Envoy opens one for each worker thread.
pub const MAX_CONNECTIONS: usize = 256;
const CONNECTIONS: Limit = Limit { guaranteed: 64, pod: MAX_CONNECTIONS, node: 8 * MAX_CONNECTIONS };
/// Limits on the sum of all connections' peak numbers of open streams. A connection that exceeds a limit is closed.
const STREAMS: Limit = Limit { guaranteed: 256, pod: 4 * MAX_CALLS, node: 16 * MAX_CALLS };
/// The HTTP/2 connection window: how many bytes a client can send before they are charged to its quota.
const WINDOW: u32 = 65_535;
/// The path of the only supported gRPC method.
const CHECK: &str = "/envoy.service.auth.v3.Authorization/Check";
/// How long to wait before retrying after `accept` fails.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The thread that serves proxies. Dropping the server stops the thread and closes all its sockets.
pub struct Server {
    runtime: Runtime,
    judge: Arc<dyn Judge>,
    pods: Arc<Pods>,
    quotas: Quotas,
}

/// A pod's quotas.
struct Quotas {
    connections: Quota,
    streams: Quota,
    load: CallQuotas,
}

/// The tasks of each pod: one that accepts connections, and one for each connection.
#[derive(Default)]
struct Pods(Mutex<BTreeMap<u64, JoinSet<()>>>);

/// The state that all connections of one pod share.
struct Pod {
    number: u64,
    judge: Arc<dyn Judge>,
    quotas: Quotas,
}

impl Quotas {
    /// Returns the quotas for another pod, which share the node-wide limits with these.
    fn sibling(&self) -> Quotas {
        let Quotas { connections, streams, load } = self;
        Quotas { connections: connections.sibling(), streams: streams.sibling(), load: load.sibling() }
    }
}

impl Server {
    /// Starts the server's thread.
    ///
    /// # Errors
    /// Fails if the thread or its file descriptors cannot be created.
    pub fn start(judge: Arc<dyn Judge>) -> io::Result<Server> {
        let quotas = Quotas {
            connections: Quota::new(CONNECTIONS),
            streams: Quota::new(STREAMS),
            load: CallQuotas::default(),
        };
        Ok(Server { runtime: Runtime::start("authorizer")?, judge, pods: Arc::default(), quotas })
    }

    /// Serves the proxies that connect to `listener`. Their checks are attributed to the pod number `pod`.
    ///
    /// # Errors
    /// Fails if the listener cannot be registered, or the server's thread has stopped.
    pub fn open(&self, pod: u64, listener: UnixListener) -> io::Result<()> {
        listener.set_nonblocking(true)?;
        let (pods, judge, quotas) = (self.pods.clone(), self.judge.clone(), self.quotas.sibling());
        let opened = self.runtime.wait(async move {
            let listener = AsyncListener::from_std(listener)?;
            let mut tasks = JoinSet::new();
            let pod = Arc::new(Pod { number: pod, judge, quotas });
            let number = pod.number;
            tasks.spawn(accept(listener, pod, pods.clone()));
            pods.lock().insert(number, tasks);
            Ok::<_, io::Error>(())
        });
        opened.unwrap_or_else(|| Err(io::Error::other("the proxy authorization thread has stopped")))
    }

    /// Closes a pod's listener and all its connections. When this returns, the server no longer holds a reference to the pod's
    /// network namespace.
    pub fn close(&self, pod: u64) {
        let tasks = self.pods.lock().remove(&pod);
        if let Some(mut tasks) = tasks {
            self.runtime.wait(async move { tasks.shutdown().await });
        }
    }
}

impl Pods {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, JoinSet<()>>> {
        self.0.lock()
    }

    /// Serves a connection, unless its pod was closed meanwhile.
    fn serve(&self, pod: u64, connection: impl Future<Output = ()> + Send + 'static) {
        let mut pods = self.lock();
        let Some(tasks) = pods.get_mut(&pod) else { return };
        while tasks.try_join_next().is_some() {}
        tasks.spawn(connection);
    }
}

async fn accept(listener: AsyncListener, pod: Arc<Pod>, pods: Arc<Pods>) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => pods.serve(pod.number, connection(stream, pod.clone())),
            Err(error) => {
                debug!(%error, "cannot accept a connection from a proxy");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

async fn connection(stream: UnixStream, pod: Arc<Pod>) {
    let Some(_connection) = pod.quotas.connections.take_one() else { return };
    let streams = Streams::new(pod.quotas.streams.claim());
    // Drop the request headers immediately, because no quota covers their memory.
    let service = service_fn(move |request: Request<Incoming>| {
        let is_known = request.uri().path() == CHECK;
        serve(is_known.then(|| request.into_body()), pod.clone())
    });
    let served = http2::Builder::new(streams.clone())
        .initial_connection_window_size(WINDOW)
        .max_concurrent_streams(MAX_CALLS as u32)
        // A proxy cancels all its calls at once if this thread was busy for too long. That must not close the connection.
        .max_pending_accept_reset_streams(MAX_CALLS)
        .serve_connection(TokioIo::new(PacedSocket::new(stream, streams)), service);
    if let Err(error) = served.await {
        debug!(%error, "authorization connection from a proxy failed");
    }
}

/// Answers a gRPC call. `body` is `None` if the method is unknown.
async fn serve(body: Option<Incoming>, pod: Arc<Pod>) -> Result<Response<Body>, Infallible> {
    let answer = match body {
        Some(body) => pod.check(body).await,
        None => Err(Failure::Unimplemented),
    };
    Ok(response(answer))
}

impl Pod {
    async fn check(&self, body: Incoming) -> Result<Answer, Failure> {
        let mut share = self.quotas.load.begin()?;
        let check = share.read(body).await?;
        Ok(answer(|reply| self.judge.judge(self.number, check, reply)).await)
    }
}
