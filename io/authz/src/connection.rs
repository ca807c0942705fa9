//! Bounds the memory of one HTTP/2 connection.
//!
//! HTTP/2 queues responses without a limit while a client sends requests and does not read. A connection also keeps memory for
//! the highest number of streams that it ever had open. Therefore reading pauses while writing is blocked, and a connection's
//! peak number of streams counts against its pod's quota until it closes.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use hyper::rt::Executor;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::UnixStream;
use tokio::task::JoinSet;

use crate::quota::Claim;

/// An executor for the streams of one connection. Their tasks are aborted when the connection ends.
#[derive(Clone)]
pub(crate) struct Streams(Arc<Mutex<Running>>);

struct Running {
    tasks: JoinSet<()>,
    peak: Claim,
    /// True if a stream exceeded the pod's quota, so that the connection must be closed.
    is_over_limit: bool,
}

/// A socket that stops reading while writes are blocked, and fails once the client has opened too many streams.
pub(crate) struct PacedSocket {
    socket: UnixStream,
    streams: Streams,
    is_blocked: bool,
}

impl Streams {
    pub(crate) fn new(peak: Claim) -> Streams {
        Streams(Arc::new(Mutex::new(Running { tasks: JoinSet::new(), peak, is_over_limit: false })))
    }

    fn check(&self) -> io::Result<()> {
        let is_over_limit = self.0.lock().is_over_limit;
        if is_over_limit { Err(io::Error::other("the pod has too many streams")) } else { Ok(()) }
    }
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Streams {
    fn execute(&self, stream: F) {
        let mut running = self.0.lock();
        while running.tasks.try_join_next().is_some() {}
        running.is_over_limit |= running.tasks.len() >= running.peak.amount() && !running.peak.grow(1);
        if !running.is_over_limit {
            running.tasks.spawn(stream);
        }
    }
}

impl PacedSocket {
    pub(crate) fn new(socket: UnixStream, streams: Streams) -> PacedSocket {
        PacedSocket { socket, streams, is_blocked: false }
    }
}

impl AsyncRead for PacedSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.streams.check()?;
        if self.is_blocked {
            std::task::ready!(self.socket.poll_write_ready(context))?;
            self.is_blocked = false;
        }
        Pin::new(&mut self.socket).poll_read(context, into)
    }
}

impl AsyncWrite for PacedSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.streams.check()?;
        let written = Pin::new(&mut self.socket).poll_write(context, bytes);
        self.is_blocked = written.is_pending();
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
