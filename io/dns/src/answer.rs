//! From the bytes of a question to those of its answer.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};

use async_trait::async_trait;
use hickory_server::net::NetError;
use hickory_server::net::runtime::TokioTime;
use hickory_server::net::xfer::Protocol;
use hickory_server::proto::op::MessageType;
use hickory_server::proto::rr::Record;
use hickory_server::proto::serialize::binary::BinEncoder;
use hickory_server::server::{Request, RequestHandler, ResponseHandler, ResponseInfo};
use hickory_server::zone_handler::{Catalog, MessageResponse};
use tokio::sync::watch;

use crate::Directory;

/// The longest answer by UDP to a client that says nothing of its length (RFC 1035, section 4.2.1).
const PLAIN: u16 = 512;
/// The longest to any other: it fits the least MTU of IPv6, so that no link splits it. What is longer comes by TCP.
const LONGEST: u16 = 1232;

/// Answers questions by the zones of the moment.
pub(crate) struct Answers {
    zones: watch::Receiver<Arc<Catalog>>,
    directory: Arc<dyn Directory>,
}

impl Answers {
    pub(crate) fn new(zones: watch::Receiver<Arc<Catalog>>, directory: Arc<dyn Directory>) -> Answers {
        Answers { zones, directory }
    }

    /// The answer; None for what is no question, and for clients that are not served.
    pub(crate) async fn to(
        &self,
        question: Vec<u8>,
        client: SocketAddr,
        protocol: Protocol,
    ) -> Option<Vec<u8>> {
        let request = Request::from_bytes(question, client, protocol).ok()?;
        // Two servers that answer each other's answers would go on for ever.
        if request.metadata.message_type == MessageType::Response || !self.directory.serves(client.ip()) {
            return None;
        }
        let zones = self.zones.borrow().clone();
        let (sender, answer) = channel();
        zones.handle_request::<_, TokioTime>(&request, Reply { sender, protocol }).await;
        answer.try_recv().ok()
    }
}

/// Takes an answer from hickory.
#[derive(Clone)]
struct Reply {
    sender: Sender<Vec<u8>>,
    protocol: Protocol,
}

#[async_trait]
impl ResponseHandler for Reply {
    async fn send_response<'a>(
        &mut self,
        response: MessageResponse<
            '_,
            'a,
            impl Iterator<Item = &'a Record> + Send + 'a,
            impl Iterator<Item = &'a Record> + Send + 'a,
            impl Iterator<Item = &'a Record> + Send + 'a,
            impl Iterator<Item = &'a Record> + Send + 'a,
        >,
    ) -> Result<ResponseInfo, NetError> {
        let longest = match self.protocol {
            Protocol::Udp => response.edns().map_or(PLAIN, |edns| edns.max_payload().min(LONGEST)),
            _ => u16::MAX,
        };
        let mut answer = Vec::new();
        let mut encoder = BinEncoder::new(&mut answer);
        encoder.set_max_size(longest);
        let info = response.destructive_emit(&mut encoder)?;
        // The receiver lives until the question is answered.
        let _ = self.sender.send(answer);
        Ok(info)
    }
}
