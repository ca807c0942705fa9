//! Relays one query to one resolver, over the transport that the client used.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::{Header, Message, MessageType, Query, ResponseCode};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::resolvers::Upstream;

/// How long to wait for a UDP reply before the query is sent again.
const RESEND_INTERVAL: Duration = Duration::from_millis(800);
/// The longest UDP reply that is relayed. Clients announce no more than this (RFC 6891, section 6.2.5).
const MAX_DATAGRAM: usize = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Udp,
    Tcp,
}

/// Sends a query to a resolver and returns the reply. `bytes` is the raw query, and `query` is its parsed form.
pub(crate) async fn exchange(
    upstream: &Upstream,
    bytes: &[u8],
    query: &Message,
    transport: Transport,
) -> io::Result<Vec<u8>> {
    let exchange = async {
        let reply = send(upstream.address(), bytes.to_vec(), query, transport).await?;
        if query.edns.is_none() || code_of(&reply) != Some(ResponseCode::FormErr) {
            return Ok(reply);
        }
        // The resolver does not implement EDNS (RFC 6891, section 6.2.2).
        let mut plain = query.clone();
        plain.edns = None;
        send(upstream.address(), plain.to_vec().map_err(io::Error::other)?, query, transport).await
    };
    timeout(upstream.timeout, exchange).await?
}

/// Returns true if the reply can be passed to the client, and false if the resolver failed and the next one should be tried.
pub(crate) fn is_final(reply: &[u8]) -> bool {
    use ResponseCode::{FormErr, NotImp, Refused, ServFail};
    !matches!(code_of(reply), None | Some(FormErr | NotImp | Refused | ServFail))
}

fn code_of(reply: &[u8]) -> Option<ResponseCode> {
    Some(Header::read(&mut BinDecoder::new(reply)).ok()?.metadata.response_code)
}

/// Sends a message with a random ID, and returns the reply with the client's ID restored. Together with the random source port,
/// this makes replies hard to forge even if the client's IDs are predictable (RFC 5452).
async fn send(
    server: SocketAddr,
    mut bytes: Vec<u8>,
    query: &Message,
    transport: Transport,
) -> io::Result<Vec<u8>> {
    let id = Message::query().metadata.id;
    set_id(&mut bytes, id);
    let is_reply = |reply: &[u8]| replies_to(reply, id, query.queries.first());
    let mut reply = match transport {
        Transport::Udp => over_udp(server, &bytes, is_reply).await?,
        Transport::Tcp => {
            let mut stream = TcpStream::connect(server).await?;
            write_message(&mut stream, &bytes).await?;
            Some(read_message(&mut stream).await?)
                .filter(|reply| is_reply(reply))
                .ok_or(ErrorKind::InvalidData)?
        }
    };
    set_id(&mut reply, query.metadata.id);
    Ok(reply)
}

async fn over_udp(server: SocketAddr, query: &[u8], is_reply: impl Fn(&[u8]) -> bool) -> io::Result<Vec<u8>> {
    let socket = match server {
        SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?,
        SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).await?,
    };
    socket.connect(server).await?;
    loop {
        socket.send(query).await?;
        let receive = async {
            loop {
                let mut reply = Vec::with_capacity(MAX_DATAGRAM);
                socket.recv_buf(&mut reply).await?;
                if is_reply(&reply) {
                    return Ok(reply);
                }
            }
        };
        if let Ok(outcome) = timeout(RESEND_INTERVAL, receive).await {
            return outcome;
        }
    }
}

/// Returns true if `reply` is the response to the query with this ID and question. Only a failure reply may omit the question.
fn replies_to(reply: &[u8], id: u16, question: Option<&Query>) -> bool {
    let mut decoder = BinDecoder::new(reply);
    let Ok(header) = Header::read(&mut decoder) else { return false };
    let has_question = match header.counts.queries {
        0 => !is_final(reply),
        _ => Query::read(&mut decoder).ok().as_ref() == question,
    };
    header.metadata.id == id && header.metadata.message_type == MessageType::Response && has_question
}

fn set_id(message: &mut [u8], id: u16) {
    if let Some(field) = message.first_chunk_mut() {
        *field = id.to_be_bytes();
    }
}

/// Reads a length-prefixed message from a TCP stream (RFC 1035, section 4.2.2).
pub(crate) async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

pub(crate) async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[length.to_be_bytes().as_slice(), message].concat()).await
}
