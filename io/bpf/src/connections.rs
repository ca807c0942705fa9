//! The TCP connections whose sequence numbers the flow cache tracks, and the cache's requests to relax the TCP window checks of
//! their conntrack entries (tcp.h).

use std::cell::RefCell;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use libbpf_rs::{MapCore, MapFlags, MapHandle, Program, RingBuffer, RingBufferBuilder};

use crate::{BpfError, sys, to};

/// The name of the map of TCP sequence numbers. Change the name whenever the map's layout changes.
pub(crate) const SEQUENCES: &str = "sequences_v1";
/// The size of `struct tuple` in packet.h.
const TUPLE_SIZE: usize = 40;
/// The element of [`AdoptedPorts`] that holds the current round (`ROUND` in tcp.h).
const ROUND_INDEX: u32 = 1 << 16;

/// A TCP connection's client and server, before NAT.
pub type Ends = [SocketAddr; 2];

/// The TCP connections whose sequence numbers the flow cache tracks. Clones refer to the same map, which outlives the cache.
#[derive(Debug, Clone)]
pub struct FollowedConnections(pub(crate) Arc<MapHandle>);

impl FollowedConnections {
    /// Returns the map of a loaded program, such as a previous agent's. Returns `None` if the program has no such map.
    pub fn of_program(id: u32) -> Option<FollowedConnections> {
        let program = Program::fd_from_id(id).ok()?;
        let mut maps =
            sys::maps_of(program.as_fd()).into_iter().filter_map(|id| MapHandle::from_map_id(id).ok());
        maps.find(|map| map.name() == SEQUENCES).map(|map| FollowedConnections(Arc::new(map)))
    }

    /// Removes the connections that have ended, and their ports from the filter. `reply_ports` returns the ports of a
    /// connection's replies, or `None` if the connection has ended.
    ///
    /// # Errors
    /// Fails if `reply_ports` fails, or if the filter cannot be written. The filter then keeps all ports.
    pub fn clean_up<E: From<BpfError>>(
        &self,
        adopted: &mut AdoptedPorts,
        mut reply_ports: impl FnMut(Ends) -> Result<Option<[u16; 2]>, E>,
    ) -> Result<(), E> {
        // Limit the iteration, because it restarts if its current key is deleted.
        let limit = 2 * self.0.max_entries() as usize;
        let keys: Vec<Vec<u8>> = self.0.keys().take(limit).collect();
        for key in &keys {
            let Some(ends) = parse_ends(key) else { continue };
            if let Some(ports) = reply_ports(ends)? {
                adopted.renew(ends.map(|end| end.port()))?;
                adopted.renew(ports)?;
            } else {
                // The BPF programs may have deleted the key in the meantime.
                self.0.delete(key).ok();
            }
        }
        if keys.len() < limit {
            adopted.begin_round()?;
        }
        Ok(())
    }
}

/// The filter by which the programs tell from a segment's ports that its connection is not followed (tcp.h).
#[derive(Debug)]
pub struct AdoptedPorts {
    map: MapHandle,
    round: u32,
}

impl AdoptedPorts {
    pub(crate) fn new(map: MapHandle) -> AdoptedPorts {
        AdoptedPorts { map, round: 0 }
    }

    /// Keeps a pair of ports in the filter during the next round.
    fn renew(&self, [one, other]: [u16; 2]) -> Result<(), BpfError> {
        self.write_next_round((one ^ other).into())
    }

    fn begin_round(&mut self) -> Result<(), BpfError> {
        self.write_next_round(ROUND_INDEX)?;
        self.round += 1;
        Ok(())
    }

    fn write_next_round(&self, index: u32) -> Result<(), BpfError> {
        let written = self.map.update(&index.to_ne_bytes(), &(self.round + 1).to_ne_bytes(), MapFlags::ANY);
        to("write the flow cache's filter", written)
    }
}

/// The ring buffer in which the flow cache asks the agent to relax the TCP window checks of conntrack entries.
#[derive(Debug)]
pub struct RelaxRequests(pub(crate) MapHandle);

/// Reads [`RelaxRequests`].
pub struct RequestReader {
    ring: RingBuffer<'static>,
    received: Rc<RefCell<Vec<Ends>>>,
}

impl RelaxRequests {
    /// # Errors
    /// Fails if the queue cannot be mapped into memory.
    pub fn open(&self) -> Result<RequestReader, BpfError> {
        let received = Rc::new(RefCell::new(Vec::new()));
        let (mut builder, queue) = (RingBufferBuilder::new(), received.clone());
        let receive = move |tuple: &[u8]| {
            queue.borrow_mut().extend(parse_ends(tuple));
            0
        };
        let action = "read the flow cache's requests";
        to(action, builder.add(&self.0, receive).map(drop))?;
        Ok(RequestReader { ring: to(action, builder.build())?, received })
    }
}

impl RequestReader {
    /// Waits for requests. Returns an empty list after the timeout, or if a signal interrupts the wait.
    pub fn wait(&self, timeout: Duration) -> Vec<Ends> {
        self.ring.poll_raw(timeout);
        self.received.take()
    }
}

fn parse_ends(tuple: &[u8]) -> Option<Ends> {
    let tuple: &[u8; TUPLE_SIZE] = tuple.try_into().ok()?;
    let ([source, destination], [a, b, c, d, _protocol, is_ipv6, ..]) = tuple.as_chunks::<16>() else {
        return None;
    };
    let address = |bytes @ [a, b, c, d, ..]: [u8; 16]| match is_ipv6 {
        0 => IpAddr::from([a, b, c, d]),
        _ => IpAddr::from(bytes),
    };
    Some([
        SocketAddr::new(address(*source), u16::from_be_bytes([*a, *b])),
        SocketAddr::new(address(*destination), u16::from_be_bytes([*c, *d])),
    ])
}
