//! Reads conntrack entries for the flow log, and adds the bytes that the flow cache forwarded.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::time::Duration;

use tartan_bpf::{CachedBytes, connection_id};
use tartan_dataplane::{ConnectionOrigin, TrackedConnection};

use super::{
    CTA_ID, CTA_IP_V4_DST, CTA_IP_V4_SRC, CTA_IP_V6_DST, CTA_IP_V6_SRC, CTA_LABELS, CTA_PROTO_DST_PORT,
    CTA_PROTO_NUM, CTA_PROTO_SRC_PORT, CTA_PROTOINFO, CTA_PROTOINFO_TCP, CTA_PROTOINFO_TCP_FLAGS_ORIGINAL,
    CTA_PROTOINFO_TCP_STATE, CTA_STATUS, CTA_TIMEOUT, CTA_TUPLE_IP, CTA_TUPLE_ORIG, CTA_TUPLE_PROTO,
    CTA_TUPLE_REPLY, Conntrack, IP_CT_TCP_FLAG_BE_LIBERAL, IPS_ASSURED, IPS_SEEN_REPLY, epoch_level,
};
use crate::KernelError;
use crate::rtnl::Message;
use crate::wire::{self, Attributes};

// linux/netfilter/nfnetlink_conntrack.h
const CTA_COUNTERS_ORIG: u16 = 9;
const CTA_COUNTERS_REPLY: u16 = 10;
pub(super) const CTA_TIMESTAMP: u16 = 20;
const CTA_COUNTERS_BYTES: u16 = 2;
pub(super) const CTA_TIMESTAMP_START: u16 = 1;
const CTA_TIMESTAMP_STOP: u16 = 2;
const CTA_PROTO_ICMP_ID: u16 = 4;
const CTA_PROTO_ICMP_TYPE: u16 = 5;
const CTA_PROTO_ICMP_CODE: u16 = 6;
const CTA_PROTO_ICMPV6_ID: u16 = 7;
const CTA_PROTO_ICMPV6_TYPE: u16 = 8;
const CTA_PROTO_ICMPV6_CODE: u16 = 9;

// linux/netfilter/nf_conntrack_tcp.h
const TCP_CONNTRACK_TIME_WAIT: u8 = 7;
const TCP_CONNTRACK_CLOSE: u8 = 8;
const IP_CT_TCP_FLAG_WINDOW_SCALE: u8 = 1;

/// The conntrack table of the calling thread's network namespace. Any thread can use a clone.
#[derive(Debug, Clone)]
pub struct ConnectionTable {
    /// How long conntrack keeps a TCP connection after its last ACK, and after a reset.
    pub(crate) timeouts: [Duration; 2],
    /// The flow cache's counters, if it has been loaded.
    pub cached_bytes: Option<CachedBytes>,
    /// A previous agent's flow cache may have forwarded bytes of connections that are older than this time.
    pub counted_since_us: u64,
}

impl ConnectionTable {
    /// Passes each entry that `is_wanted` accepts to `handle`. `now_us` is the time in microseconds since 1970.
    ///
    /// # Errors
    /// Fails if the table cannot be read.
    pub fn read(
        &self,
        now_us: u64,
        mut is_wanted: impl FnMut(&TrackedConnection) -> bool,
        mut handle: impl FnMut(TrackedConnection),
    ) -> Result<(), KernelError> {
        let read = Conntrack::open()?.dump(&Attributes::default(), &mut |message| {
            if let Some(connection) = self.parse(message.payload, now_us).filter(&mut is_wanted) {
                handle(self.with_cached_bytes(connection, CachedBytes::get));
            }
        });
        read.map(drop)
    }

    /// Frees the flow cache's counters of connections whose last event was lost.
    ///
    /// # Errors
    /// Fails if the table cannot be read.
    pub fn free_orphaned_counters(&self) -> Result<(), KernelError> {
        /// The time that the reader of the events gets to take the counters of connections that have just ended.
        const GRACE: Duration = Duration::from_secs(2);
        let Some(counters) = &self.cached_bytes else { return Ok(()) };
        let mut orphans: HashSet<u64> = counters.ids().into_iter().collect();
        if !orphans.is_empty() {
            let mut mark_used = |message: &Message<'_>| {
                if let Some(connection) = self.parse(message.payload, 0) {
                    orphans.remove(&connection.id);
                }
            };
            Conntrack::open()?.dump(&Attributes::default(), &mut mark_used)?;
            std::thread::sleep(GRACE);
        }
        for id in orphans {
            counters.take(id);
        }
        Ok(())
    }

    pub(super) fn with_cached_bytes(
        &self,
        connection: TrackedConnection,
        read: fn(&CachedBytes, u64) -> [u64; 2],
    ) -> TrackedConnection {
        let cached = self.cached_bytes.as_ref().map_or([0; 2], |counters| read(counters, connection.id));
        let is_counted = connection.start_us >= Some(self.counted_since_us);
        let sum = |[sent, received]: [u64; 2]| [sent + cached[0], received + cached[1]];
        TrackedConnection { bytes: connection.bytes.filter(|_| is_counted).map(sum), ..connection }
    }

    /// Parses a ctnetlink message's payload.
    pub(super) fn parse(&self, payload: &[u8], now_us: u64) -> Option<TrackedConnection> {
        let mut fields: [Option<&[u8]>; CTA_LABELS as usize + 1] = Default::default();
        for (kind, value) in wire::attributes(payload.get(4..)?) {
            fields.get_mut(usize::from(kind)).into_iter().for_each(|field| *field = Some(value));
        }
        let field = |kind: u16| *fields.get(usize::from(kind))?;
        let nested_number = |outer, inner| wire::be_u64(wire::find(field(outer)?, inner)?);
        let (protocol, [client, target]) = parse_tuple(field(CTA_TUPLE_ORIG)?)?;
        let (_, [server, visible_client]) = parse_tuple(field(CTA_TUPLE_REPLY)?)?;
        let translated = match is_icmp(protocol) {
            // The reply has the identifier first too, and another type.
            true => [
                SocketAddr::new(visible_client.ip(), server.port()),
                SocketAddr::new(server.ip(), target.port()),
            ],
            false => [visible_client, server],
        };
        let start_ns = nested_number(CTA_TIMESTAMP, CTA_TIMESTAMP_START);
        let start_us = start_ns.map(|start| start / 1000);
        let stop_us = nested_number(CTA_TIMESTAMP, CTA_TIMESTAMP_STOP).map(|stop| stop / 1000);
        let tcp = field(CTA_PROTOINFO).and_then(|info| wire::find(info, CTA_PROTOINFO_TCP));
        let timeout = match tcp.and_then(|tcp| wire::find(tcp, CTA_PROTOINFO_TCP_STATE)) {
            Some([TCP_CONNTRACK_TIME_WAIT]) => Some(self.timeouts[0]),
            Some([TCP_CONNTRACK_CLOSE]) => Some(self.timeouts[1]),
            _ => None,
        };
        // The last packet started the timeout, of which the kernel reports the whole seconds that are left.
        let left = Duration::from_secs(field(CTA_TIMEOUT).and_then(wire::be_u32).unwrap_or(0).into());
        let closed = |timeout: Duration| {
            stop_us.unwrap_or(now_us).saturating_sub(timeout.saturating_sub(left).as_micros() as u64)
        };
        let bytes =
            [CTA_COUNTERS_ORIG, CTA_COUNTERS_REPLY].map(|kind| nested_number(kind, CTA_COUNTERS_BYTES));
        let status = field(CTA_STATUS).and_then(wire::be_u32).unwrap_or(0);
        // An entry that missed the handshake is lenient, and has no window scale (`tcp_new`). Destroy events lack these flags.
        let flags = tcp.and_then(|tcp| wire::find(tcp, CTA_PROTOINFO_TCP_FLAGS_ORIGINAL)?.first());
        let is_picked_up = flags.is_some_and(|flags| {
            flags & (IP_CT_TCP_FLAG_BE_LIBERAL | IP_CT_TCP_FLAG_WINDOW_SCALE) == IP_CT_TCP_FLAG_BE_LIBERAL
        });
        Some(TrackedConnection {
            id: match start_ns {
                Some(start) => connection_id(start, client.port()),
                None => field(CTA_ID).and_then(wire::be_u32).unwrap_or(0).into(),
            },
            protocol,
            original: [client, target],
            translated,
            start_us,
            end_us: timeout.map(closed).or(stop_us).map(|end| end.max(start_us.unwrap_or(0))),
            is_answered: status & IPS_SEEN_REPLY != 0,
            is_assured: status & IPS_ASSURED != 0,
            origin: if is_picked_up { ConnectionOrigin::PickedUp } else { ConnectionOrigin::Application },
            allowed_in: field(CTA_LABELS).and_then(epoch_level),
            bytes: bytes[0].zip(bytes[1]).map(<[u64; 2]>::from),
        })
    }
}

fn is_icmp(protocol: u8) -> bool {
    [libc::IPPROTO_ICMP, libc::IPPROTO_ICMPV6].contains(&protocol.into())
}

/// Returns a tuple's protocol, source and destination. For ICMP, the source port is the identifier, and the destination port
/// holds the type and the code. Other protocols without ports have port 0.
fn parse_tuple(tuple: &[u8]) -> Option<(u8, [SocketAddr; 2])> {
    let (ip, transport) = (wire::find(tuple, CTA_TUPLE_IP)?, wire::find(tuple, CTA_TUPLE_PROTO)?);
    let address = |ipv4, ipv6| wire::address(wire::find(ip, ipv4).or_else(|| wire::find(ip, ipv6))?);
    let (mut protocol, mut source, mut destination) = (None, [0; 2], [0; 2]);
    for (kind, value) in wire::attributes(transport) {
        match (kind, value) {
            (CTA_PROTO_NUM, [number]) => protocol = Some(*number),
            (CTA_PROTO_SRC_PORT | CTA_PROTO_ICMP_ID | CTA_PROTO_ICMPV6_ID, [high, low]) => {
                source = [*high, *low]
            }
            (CTA_PROTO_DST_PORT, [high, low]) => destination = [*high, *low],
            (CTA_PROTO_ICMP_TYPE | CTA_PROTO_ICMPV6_TYPE, [kind]) => destination[0] = *kind,
            (CTA_PROTO_ICMP_CODE | CTA_PROTO_ICMPV6_CODE, [code]) => destination[1] = *code,
            _ => {}
        }
    }
    let source = SocketAddr::new(address(CTA_IP_V4_SRC, CTA_IP_V6_SRC)?, u16::from_be_bytes(source));
    let destination =
        SocketAddr::new(address(CTA_IP_V4_DST, CTA_IP_V6_DST)?, u16::from_be_bytes(destination));
    Some((protocol?, [source, destination]))
}
