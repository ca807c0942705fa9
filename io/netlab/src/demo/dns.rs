//! The demo's DNS client, and a DNS server that resolves two names.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, Record, RecordType};
use tartan_model::{Cidr, Family};

use super::CLIENT_TIMEOUT;

pub(super) const PORT: u16 = 53;
pub(super) const API_NAME: &str = "api.bank.example";
/// The host number of a second outside server, which no pod of the demo calls.
pub(super) const OTHER_HOST: u8 = 3;
/// The known names, each with the host number of its address on the lab's outside host.
const NAMES: [(&str, u8); 2] = [(API_NAME, 2), ("other.example", OTHER_HOST)];
const TTL_SECONDS: u32 = 30;

pub(super) fn serve(socket: &UdpSocket) {
    let mut query = [0; 512];
    while let Ok((length, client)) = socket.recv_from(&mut query) {
        if let Some(answer) = query.get(..length).and_then(answer) {
            socket.send_to(&answer, client).ok();
        }
    }
}

/// Answers a query for one of the [`NAMES`] with an address of the lab's outside host. Other queries get an empty answer.
fn answer(query: &[u8]) -> Option<Vec<u8>> {
    let mut message = Message::from_vec(query).ok()?;
    let question = message.queries.first()?;
    if let Some((_, host)) =
        NAMES.into_iter().find(|(name, _)| Some(question.name()) == absolute(name).as_ref())
    {
        let address: IpAddr = match question.query_type() {
            RecordType::A => Ipv4Addr::new(192, 0, 2, host).into(),
            _ => Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, host.into()).into(),
        };
        message.answers.push(Record::from_rdata(question.name().clone(), TTL_SECONDS, address.into()));
    }
    message.metadata.message_type = MessageType::Response;
    message.to_vec().ok()
}

/// Resolves `name` through `server`, to an address in the same family as `server`.
pub(super) fn look_up(server: IpAddr, name: &str) -> Option<IpAddr> {
    let mut query = Message::new(0, MessageType::Query, OpCode::Query);
    query
        .queries
        .push(Query::query(absolute(name)?, if server.is_ipv4() { RecordType::A } else { RecordType::AAAA }));
    let socket = UdpSocket::bind((Cidr::everything(Family::of(server)).first(), 0)).ok()?;
    socket.set_read_timeout(Some(CLIENT_TIMEOUT)).ok()?;
    socket.send_to(&query.to_vec().ok()?, (server, PORT)).ok()?;
    let mut answer = [0; 512];
    let length = socket.recv(&mut answer).ok()?;
    Message::from_vec(answer.get(..length)?).ok()?.answers.first()?.data.ip_addr()
}

fn absolute(name: &str) -> Option<Name> {
    Name::from_ascii(format!("{name}.")).ok()
}
