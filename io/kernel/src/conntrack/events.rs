//! Receives conntrack's events about new and destroyed entries, for the flow log.

use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use netlink_sys::Socket;
use tartan_bpf::CachedBytes;
use tartan_dataplane::{Sysctl, SysctlKey, TrackedConnection};
use thiserror::Error;

use super::ConnectionTable;
use crate::rtnl::{self, Messages};
use crate::sysctl::Settings;
use crate::{KernelError, Refused, buffers, sys};

// Multicast groups (linux/netfilter/nfnetlink.h).
const NFNLGRP_CONNTRACK_NEW: u32 = 1;
const NFNLGRP_CONNTRACK_DESTROY: u32 = 3;

/// The receive buffers, which the kernel doubles. An event takes about 1.3 kB while it waits. Entries expire in bursts.
const NEW_BUFFER_SIZE: usize = 2 << 20;
const DESTROY_BUFFER_SIZE: usize = 16 << 20;
const MAX_EVENT_SIZE: usize = 4096;

/// The reason why a node cannot record connections.
#[derive(Debug, Error)]
pub enum FlowLogError {
    /// The kernel is simulated.
    #[error("this kernel does not report connections")]
    Unsupported,
    /// The kernel lacks conntrack's events or timestamps, or the agent may not write sysctls.
    #[error("cannot access the sysctl {0}")]
    Sysctl(String, #[source] Refused),
    /// The netlink sockets cannot be opened.
    #[error(transparent)]
    Socket(#[from] KernelError),
}

/// A non-blocking reader of conntrack's events in the calling thread's network namespace.
#[derive(Debug)]
pub struct ConnectionEvents {
    /// The table that the events are about.
    pub table: ConnectionTable,
    started: Socket,
    destroyed: Socket,
    buffer: Vec<u8>,
}

impl ConnectionEvents {
    /// The sysctls that must be 1. By default, the kernel omits events for entries that were created while nobody listened, such
    /// as during a restart.
    pub const SWITCHES: [SysctlKey; 3] =
        [SysctlKey::ConntrackEvents, SysctlKey::ConntrackAccounting, SysctlKey::ConntrackTimestamps];

    /// Makes conntrack count bytes, record times and send events, and subscribes to them.
    pub(crate) fn open(settings: &Settings) -> Result<ConnectionEvents, FlowLogError> {
        let timeout = |key: SysctlKey| {
            let missing = || FlowLogError::Sysctl(key.path(), Refused::from_errno(libc::ENOENT));
            settings.value(None, &key).map(|seconds| Duration::from_secs(seconds.into())).ok_or_else(missing)
        };
        // Subscribing loads the kernel's modules, which bring the sysctls.
        let started = subscribe(NFNLGRP_CONNTRACK_NEW, NEW_BUFFER_SIZE)?;
        let destroyed = subscribe(NFNLGRP_CONNTRACK_DESTROY, DESTROY_BUFFER_SIZE)?;
        let timeouts = [timeout(SysctlKey::TcpTimeoutTimeWait)?, timeout(SysctlKey::TcpTimeoutClose)?];
        for key in ConnectionEvents::SWITCHES {
            let path = key.path();
            settings
                .set(None, &Sysctl { key, value: 1 })
                .map_err(|error| FlowLogError::Sysctl(path, error))?;
        }
        let table = ConnectionTable { timeouts, cached_bytes: None, counted_since_us: 0 };
        Ok(ConnectionEvents { table, started, destroyed, buffer: Vec::with_capacity(MAX_EVENT_SIZE) })
    }

    /// Returns the next connection that has begun, without times or bytes. Returns `None` if no event is waiting.
    pub fn next_started(&mut self) -> Option<TrackedConnection> {
        receive(&self.started, &mut self.buffer, |payload| self.table.parse(payload, 0))
    }

    /// Returns the next connection that conntrack has forgotten. `now_us` is the time in microseconds since 1970.
    pub fn next_destroyed(&mut self, now_us: u64) -> Option<TrackedConnection> {
        let connection =
            receive(&self.destroyed, &mut self.buffer, |payload| self.table.parse(payload, now_us))?;
        let connection = TrackedConnection { end_us: connection.end_us.or(Some(now_us)), ..connection };
        Some(self.table.with_cached_bytes(connection, CachedBytes::take))
    }

    /// Returns the number of events that the kernel has dropped, because they were not read in time.
    pub fn lost(&self) -> u64 {
        self.fds().into_iter().map(|socket| u64::from(sys::dropped_messages(socket).unwrap_or(0))).sum()
    }

    /// Returns the descriptors that become readable when an event arrives.
    pub fn fds(&self) -> [BorrowedFd<'_>; 2] {
        [self.started.as_fd(), self.destroyed.as_fd()]
    }
}

fn subscribe(group: u32, buffer_size: usize) -> Result<Socket, KernelError> {
    let socket = rtnl::netfilter_socket().map_err(KernelError::Socket)?;
    buffers::set_receive_buffer(&socket, buffer_size).map_err(|errno| KernelError::Socket(errno.into()))?;
    // Otherwise one overrun makes the kernel drop all events until the queue is empty (net/netlink/af_netlink.c).
    socket.set_no_enobufs(true).and_then(|()| socket.add_membership(group)).map_err(KernelError::Socket)?;
    Ok(socket)
}

/// Returns the next event that can be parsed. Conntrack sends each in its own datagram.
fn receive<T>(socket: &Socket, buffer: &mut Vec<u8>, parse: impl Fn(&[u8]) -> Option<T>) -> Option<T> {
    loop {
        rtnl::receive(socket, buffer, libc::MSG_DONTWAIT).ok()?;
        if let Some(event) = Messages(buffer).find_map(|message| parse(message.payload)) {
            return Some(event);
        }
    }
}
