//! Sockets to a resolver at a link-local address, as routers announce them (RFC 8106).

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::time::Duration;

use hickory_server::net::runtime::{RuntimeProvider, TokioRuntimeProvider};
use nix::net::if_::if_nametoindex;
use tokio::net::UdpSocket;

type Opening<Socket> = Pin<Box<dyn Send + Future<Output = io::Result<Socket>>>>;

/// Opens hickory's sockets to one resolver, on the link that its address belongs to.
#[derive(Clone)]
pub(crate) struct UpstreamSockets {
    runtime: TokioRuntimeProvider,
    link: Option<String>,
}

impl UpstreamSockets {
    /// The link is what `resolv.conf` has after the `%`: a name, or a number as systemd-resolved writes it.
    pub(crate) fn new(link: Option<String>) -> UpstreamSockets {
        UpstreamSockets { runtime: TokioRuntimeProvider::new(), link }
    }

    /// Adds the link's index to the address. It is read each time, as a recreated link has another one.
    fn on_link(&self, mut server: SocketAddr) -> SocketAddr {
        if let (SocketAddr::V6(server), Some(link)) = (&mut server, &self.link) {
            let index = if_nametoindex(link.as_str()).ok().or_else(|| link.parse().ok());
            // Without an index the kernel refuses to connect to a link-local address, and the next resolver is asked.
            server.set_scope_id(index.unwrap_or_default());
        }
        server
    }
}

impl RuntimeProvider for UpstreamSockets {
    type Handle = <TokioRuntimeProvider as RuntimeProvider>::Handle;
    type Timer = <TokioRuntimeProvider as RuntimeProvider>::Timer;
    type Udp = UdpSocket;
    type Tcp = <TokioRuntimeProvider as RuntimeProvider>::Tcp;

    fn create_handle(&self) -> Self::Handle {
        self.runtime.create_handle()
    }

    fn connect_tcp(
        &self,
        server: SocketAddr,
        local: Option<SocketAddr>,
        timeout: Option<Duration>,
    ) -> Opening<Self::Tcp> {
        self.runtime.connect_tcp(self.on_link(server), local, timeout)
    }

    fn bind_udp(&self, local: SocketAddr, server: SocketAddr) -> Opening<Self::Udp> {
        let socket = self.runtime.bind_udp(local, server);
        if self.link.is_none() {
            return socket;
        }
        let server = self.on_link(server);
        Box::pin(async move {
            let socket = socket.await?;
            // hickory sends to the address without the index. Connecting binds the socket to the link (net/ipv6/datagram.c,
            // `__ip6_datagram_connect`).
            socket.connect(server).await?;
            Ok(socket)
        })
    }
}
