//! Sockets that limit what is served at once, as every container can send questions.

use std::io;
use std::net::{self, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hickory_server::net::xfer::Protocol;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::{sleep, timeout};

use crate::Settings;
use crate::answer::Answers;
use crate::slots::{Limit, Slots};
use crate::zone::is_about_container;

/// The longest question by UDP. Real ones have a few hundred bytes at most.
const MAX_DATAGRAM: usize = 4096;
/// How long a connection may last, so that no client keeps others out.
const CONNECTION_TIME: Duration = Duration::from_secs(10);
/// How long to wait after the kernel has refused something.
const REST: Duration = Duration::from_millis(100);

/// The sockets of one address.
pub(crate) struct Sockets {
    datagrams: UdpSocket,
    connections: TcpListener,
}

impl Sockets {
    /// Binds them. This needs the context of a runtime.
    pub(crate) fn bind(address: SocketAddr) -> io::Result<Sockets> {
        let datagrams = net::UdpSocket::bind(address)?;
        let connections = net::TcpListener::bind(address)?;
        datagrams.set_nonblocking(true)?;
        connections.set_nonblocking(true)?;
        Ok(Sockets {
            datagrams: UdpSocket::from_std(datagrams)?,
            connections: TcpListener::from_std(connections)?,
        })
    }

    /// Answers what comes, as long as the runtime lives.
    pub(crate) fn serve(self, settings: &Settings, answers: &Arc<Answers>) {
        tokio::spawn(take_datagrams(self.datagrams, settings.questions, answers.clone()));
        tokio::spawn(take_connections(self.connections, settings.connections, answers.clone()));
    }
}

async fn take_datagrams(socket: UdpSocket, limit: Limit, answers: Arc<Answers>) {
    let (local, forwarded) = (Slots::new(limit), Slots::new(limit));
    let socket = Arc::new(socket);
    let mut buffer = vec![0; MAX_DATAGRAM];
    loop {
        let Ok((length, client)) = socket.recv_from(&mut buffer).await else {
            sleep(REST).await;
            continue;
        };
        let question: Vec<u8> = buffer.iter().take(length).copied().collect();
        let slots = if is_about_container(&question) { &local } else { &forwarded };
        let Some(slot) = slots.take(client.ip()) else { continue };
        let (socket, answers) = (socket.clone(), answers.clone());
        tokio::spawn(async move {
            if let Some(answer) = answers.to(question, client, Protocol::Udp).await {
                // A client that is gone needs none.
                let _ = socket.send_to(&answer, client).await;
            }
            drop(slot);
        });
    }
}

async fn take_connections(listener: TcpListener, limit: Limit, answers: Arc<Answers>) {
    let slots = Slots::new(limit);
    loop {
        let Ok((stream, client)) = listener.accept().await else {
            sleep(REST).await;
            continue;
        };
        let Some(slot) = slots.take(client.ip()) else { continue };
        let answers = answers.clone();
        tokio::spawn(async move {
            // However it ends, the client asks again if it wants more.
            let _ = timeout(CONNECTION_TIME, converse(stream, client, &answers)).await;
            drop(slot);
        });
    }
}

/// Answers one question after the other. Each message has its length before it (RFC 1035, section 4.2.2).
async fn converse(mut stream: TcpStream, client: SocketAddr, answers: &Answers) -> io::Result<()> {
    loop {
        let mut question = vec![0; stream.read_u16().await?.into()];
        stream.read_exact(&mut question).await?;
        let Some(answer) = answers.to(question, client, Protocol::Tcp).await else { return Ok(()) };
        let length = u16::try_from(answer.len()).map_err(io::Error::other)?;
        stream.write_all(&[length.to_be_bytes().as_slice(), &answer].concat()).await?;
    }
}
