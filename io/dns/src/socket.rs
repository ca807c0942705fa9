//! The server's UDP and TCP sockets. They limit concurrent work, because any container can send queries.

use std::io;
use std::net::{self, IpAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::{sleep, timeout};

use crate::answer::Answers;
use crate::relay::{Transport, read_message, write_message};
use crate::slots::{Limit, Slots};
use crate::{Ports, Settings};

/// Maximum size of a UDP query in bytes. Real queries have a few hundred bytes at most.
const MAX_DATAGRAM: usize = 4096;
/// Maximum lifetime of a TCP connection, so that a client cannot hold a slot indefinitely.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before retrying after a failed receive or accept.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The UDP and TCP sockets of one listening address.
pub(crate) struct Sockets {
    datagrams: UdpSocket,
    connections: TcpListener,
    ports: Ports,
}

impl Sockets {
    /// Binds both sockets to free ports. Must be called within a Tokio runtime context.
    pub(crate) fn bind(address: IpAddr) -> io::Result<Sockets> {
        let datagrams = net::UdpSocket::bind((address, 0))?;
        let connections = net::TcpListener::bind((address, 0))?;
        datagrams.set_nonblocking(true)?;
        connections.set_nonblocking(true)?;
        Ok(Sockets {
            ports: Ports {
                address,
                udp: datagrams.local_addr()?.port(),
                tcp: connections.local_addr()?.port(),
            },
            datagrams: UdpSocket::from_std(datagrams)?,
            connections: TcpListener::from_std(connections)?,
        })
    }

    pub(crate) fn ports(&self) -> Ports {
        self.ports
    }

    /// Spawns tasks that answer queries until the runtime shuts down.
    pub(crate) fn serve(self, settings: &Settings, answers: &Arc<Answers>) {
        tokio::spawn(serve_udp(self.datagrams, settings.questions, answers.clone()));
        tokio::spawn(serve_tcp(self.connections, settings.connections, answers.clone()));
    }
}

async fn serve_udp(socket: UdpSocket, limit: Limit, answers: Arc<Answers>) {
    let (local, forwarded) = (Slots::new(limit), Slots::new(limit));
    let socket = Arc::new(socket);
    let mut buffer = vec![0; MAX_DATAGRAM];
    loop {
        let Ok((length, client)) = socket.recv_from(&mut buffer).await else {
            sleep(RETRY_DELAY).await;
            continue;
        };
        let query = buffer.iter().take(length).copied().collect();
        let Some(request) = answers.accept(query, client.ip(), Transport::Udp) else { continue };
        let Some(slot) = local.take(client.ip()) else { continue };
        let (socket, answers, forwarded) = (socket.clone(), answers.clone(), forwarded.clone());
        tokio::spawn(async move {
            let own = answers.own_reply(&request).await;
            drop(slot);
            let reply = match own {
                Some(reply) => reply,
                None => {
                    let Some(_slot) = forwarded.take(client.ip()) else { return };
                    answers.relay(&request).await
                }
            };
            // Ignore errors: a client that is gone needs no reply.
            let _ = socket.send_to(&reply, client).await;
        });
    }
}

async fn serve_tcp(listener: TcpListener, limit: Limit, answers: Arc<Answers>) {
    let slots = Slots::new(limit);
    loop {
        let Ok((stream, client)) = listener.accept().await else {
            sleep(RETRY_DELAY).await;
            continue;
        };
        let Some(slot) = slots.take(client.ip()) else { continue };
        let answers = answers.clone();
        tokio::spawn(async move {
            // Ignore errors and timeouts. The client reconnects if it has more queries.
            let _ = timeout(CONNECTION_TIMEOUT, serve_connection(stream, client.ip(), &answers)).await;
            drop(slot);
        });
    }
}

/// Answers the queries on a TCP connection, one at a time.
async fn serve_connection(mut stream: TcpStream, client: IpAddr, answers: &Answers) -> io::Result<()> {
    while let Some(request) = answers.accept(read_message(&mut stream).await?, client, Transport::Tcp) {
        let reply = match answers.own_reply(&request).await {
            Some(reply) => reply,
            None => answers.relay(&request).await,
        };
        write_message(&mut stream, &reply).await?;
    }
    Ok(())
}
