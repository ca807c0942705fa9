//! Decides whether a query is answered from the directory or relayed, and builds the server's own replies.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Edns, Message, MessageType, OpCode, ResponseCode};
use hickory_proto::rr::{DNSClass, Record};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::relay::{self, Transport};
use crate::resolvers::{Upstream, preceded_by};
use crate::zone::{Found, Lookup};
use crate::{Client, Directory, LookupUnavailable};

/// The longest UDP reply to a client without EDNS (RFC 1035, section 4.2.1).
const MAX_PLAIN: u16 = 512;
/// Maximum size of a UDP reply that the server builds itself. It fits the minimum IPv6 MTU, so no link fragments it.
const MAX_EDNS: u16 = 1232;
/// The zone `tartan.` in DNS wire format.
const ENCODED_ZONE: &[u8] = b"\x06tartan\x00";
/// How long a lookup in the directory may take.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a directory lookup of a name that is probably external, so that relaying its query is not delayed long.
const EXTERNAL_NAME_TIMEOUT: Duration = Duration::from_millis(250);

/// Produces the reply to each query, from the directory or from an upstream resolver.
pub(crate) struct Answers {
    upstreams: watch::Receiver<Arc<[Upstream]>>,
    directory: Arc<dyn Directory>,
}

/// A parsed query from a client that the server replies to.
pub(crate) struct Request {
    bytes: Vec<u8>,
    message: Message,
    address: IpAddr,
    client: Client,
    transport: Transport,
}

impl Answers {
    pub(crate) fn new(upstreams: watch::Receiver<Arc<[Upstream]>>, directory: Arc<dyn Directory>) -> Answers {
        Answers { upstreams, directory }
    }

    /// Parses a query. Returns `None` for other messages, and for clients that get no reply.
    pub(crate) fn accept(&self, bytes: Vec<u8>, address: IpAddr, transport: Transport) -> Option<Request> {
        let client = Some(self.directory.client(address)).filter(|client| *client != Client::Ignored)?;
        let message = Message::from_vec(&bytes).ok()?;
        // Ignore responses. Otherwise two servers could reply to each other forever.
        let is_query = message.metadata.message_type == MessageType::Query;
        is_query.then_some(Request { bytes, message, address, client, transport })
    }

    /// Returns a reply from the directory or an error reply, or `None` if the query must be relayed.
    pub(crate) async fn own_reply(&self, request: &Request) -> Option<Vec<u8>> {
        let failure = |code| Some(request.reply(code, false, Vec::new()));
        let query = match request.message.queries.as_slice() {
            _ if request.message.metadata.op_code != OpCode::Query => return failure(ResponseCode::NotImp),
            [query] => query.clone(),
            _ => return failure(ResponseCode::FormErr),
        };
        let is_member = matches!(request.client, Client::Member | Client::InternalMember);
        let lookup = Lookup::of(&query, is_member).filter(|_| query.query_class() == DNSClass::IN);
        let found = match lookup {
            Some(lookup) => self.find(lookup, request).await,
            None => Found::Elsewhere,
        };
        match found {
            Found::Records(mut records) => {
                // Many clients use only the first address, so rotate the records by the query's random ID to spread the load.
                let first = usize::from(request.message.metadata.id) % records.len().max(1);
                records.rotate_left(first);
                Some(request.reply(ResponseCode::NoError, true, records))
            }
            // Without a SOA record, no resolver caches this reply (RFC 2308, section 5).
            Found::NoName => Some(request.reply(ResponseCode::NXDomain, true, Vec::new())),
            Found::Unknown => failure(ResponseCode::ServFail),
            Found::Declined => failure(ResponseCode::Refused),
            Found::Elsewhere if request.client == Client::InternalMember => failure(ResponseCode::Refused),
            // Do not relay this query: the kernel would redirect it back to this server in an endless loop.
            Found::Elsewhere if request.mentions_zone() => failure(ResponseCode::Refused),
            Found::Elsewhere => None,
        }
    }

    async fn find(&self, lookup: Lookup, request: &Request) -> Found {
        let (directory, client, fallback) = (self.directory.clone(), request.address, lookup.fallback());
        let limit = if lookup.is_probably_external() { EXTERNAL_NAME_TIMEOUT } else { LOOKUP_TIMEOUT };
        let mut task = spawn_blocking(move || lookup.find(&*directory, client));
        let found = timeout(limit, &mut task).await;
        // After a timeout, remove the lookup from the queue if it has not started yet.
        task.abort();
        found.ok().and_then(Result::ok).unwrap_or(Err(LookupUnavailable)).unwrap_or(fallback)
    }

    /// Relays the query to each resolver in turn, and returns the first reply that is not a failure. Returns a failure reply if
    /// there is none.
    pub(crate) async fn relay(&self, request: &Request) -> Vec<u8> {
        let upstreams =
            preceded_by(&self.directory.resolvers(request.address), self.upstreams.borrow().clone());
        let mut last = None;
        for upstream in upstreams.iter() {
            match relay::exchange(upstream, &request.bytes, &request.message, request.transport).await {
                Ok(reply) if relay::is_final(&reply) => return reply,
                Ok(reply) => last = Some(reply),
                Err(_) => {}
            }
        }
        let code = if upstreams.is_empty() { ResponseCode::Refused } else { ResponseCode::ServFail };
        last.unwrap_or_else(|| request.reply(code, false, Vec::new()))
    }
}

impl Request {
    /// Returns true if the encoded zone name occurs anywhere in the query's bytes.
    fn mentions_zone(&self) -> bool {
        self.bytes.windows(ENCODED_ZONE.len()).any(|bytes| bytes == ENCODED_ZONE)
    }

    fn reply(&self, code: ResponseCode, is_authoritative: bool, answers: Vec<Record>) -> Vec<u8> {
        let asked = &self.message.metadata;
        let mut reply = Message::error_msg(asked.id, asked.op_code, code);
        reply.metadata.authoritative = is_authoritative;
        reply.metadata.recursion_desired = asked.recursion_desired;
        reply.metadata.recursion_available = true;
        reply.queries.extend(self.message.queries.first().cloned());
        reply.answers = answers;
        if self.message.edns.is_some() {
            let mut edns = Edns::new();
            edns.set_max_payload(MAX_EDNS);
            reply.set_edns(edns);
        }
        let limit = match self.transport {
            Transport::Udp => self.message.max_payload().clamp(MAX_PLAIN, MAX_EDNS),
            Transport::Tcp => u16::MAX,
        };
        loop {
            let bytes = reply.to_vec().unwrap_or_default();
            if bytes.len() <= usize::from(limit) || reply.answers.is_empty() {
                return bytes;
            }
            // Some clients never retry over TCP, so the reply keeps the addresses that fit.
            let fitting = reply.answers.len() * usize::from(limit) / bytes.len();
            reply.answers.truncate(fitting);
            reply.metadata.truncation = true;
        }
    }
}
