//! Changes how conntrack checks the sequence numbers of single TCP connections, for the flow cache.

use std::net::SocketAddr;

use super::{
    CTA_PROTOINFO, CTA_PROTOINFO_TCP, CTA_PROTOINFO_TCP_FLAGS_ORIGINAL, CTA_PROTOINFO_TCP_FLAGS_REPLY,
    CTA_PROTOINFO_TCP_STATE, CTA_TUPLE_ORIG, Conntrack, ConntrackKey, IP_CT_TCP_FLAG_BE_LIBERAL,
    IPCTNL_MSG_CT_NEW, TCP_CONNTRACK_CLOSE_WAIT, TCP_CONNTRACK_ESTABLISHED, conntrack_key, family, tuple,
};
use crate::KernelError;
use crate::wire::{self, Attributes};

// linux/netfilter/nf_conntrack_tcp.h
const IP_CT_TCP_FLAG_DATA_UNACKNOWLEDGED: u8 = 0x10;
const IP_CT_TCP_FLAG_MAXACK_SET: u8 = 0x20;

/// Selects the entries whose sequence numbers may be outdated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outdated {
    /// The entries that [`Conntrack::relax`] has changed.
    Relaxed,
    /// All entries, after an earlier build has relaxed the whole node with sysctls.
    All,
}

impl Conntrack {
    /// Makes conntrack accept segments outside the window that it has seen. Each connection is its client and server before NAT.
    ///
    /// # Errors
    /// Fails if the kernel refuses a change.
    pub(crate) fn relax(&mut self, connections: &[[SocketAddr; 2]]) -> Result<(), KernelError> {
        let key = |[client, server]: &[SocketAddr; 2]| ConntrackKey {
            family: family(client),
            attributes: Attributes::default().nested(CTA_TUPLE_ORIG, tuple(client, server)),
        };
        self.set_flags(&connections.iter().map(key).collect::<Vec<_>>(), 0)
    }

    /// Makes conntrack forget what it has concluded from outdated sequence numbers, for connections that the flow cache no
    /// longer corrects. Otherwise it would doubt their resets, and expire them after five idle minutes.
    ///
    /// # Errors
    /// Fails if the entries cannot be dumped or changed.
    pub(crate) fn forget_sequence_numbers(&mut self, outdated: Outdated) -> Result<(), KernelError> {
        let is_outdated = |body: &[u8]| {
            let tcp = wire::find(body, CTA_PROTOINFO).and_then(|info| wire::find(info, CTA_PROTOINFO_TCP));
            let byte = |kind| wire::find(tcp?, kind)?.first().copied();
            let is_relaxed = byte(CTA_PROTOINFO_TCP_FLAGS_ORIGINAL)
                .is_some_and(|flags| flags & IP_CT_TCP_FLAG_BE_LIBERAL != 0);
            let open = TCP_CONNTRACK_ESTABLISHED..=TCP_CONNTRACK_CLOSE_WAIT;
            byte(CTA_PROTOINFO_TCP_STATE).is_some_and(|state| open.contains(&state))
                && (is_relaxed || outdated == Outdated::All)
        };
        let found = self.find(&Attributes::default(), &|message| conntrack_key(message, &is_outdated))?;
        self.set_flags(&found, IP_CT_TCP_FLAG_DATA_UNACKNOWLEDGED | IP_CT_TCP_FLAG_MAXACK_SET)
    }

    /// Relaxes both directions of these entries, and clears the flags `cleared`.
    fn set_flags(&mut self, entries: &[ConntrackKey], cleared: u8) -> Result<(), KernelError> {
        // Flags and mask (`struct nf_ct_tcp_flags`).
        let flags = [IP_CT_TCP_FLAG_BE_LIBERAL, IP_CT_TCP_FLAG_BE_LIBERAL | cleared];
        self.send(IPCTNL_MSG_CT_NEW, entries, &|attributes| {
            let tcp = Attributes::default()
                .bytes(CTA_PROTOINFO_TCP_FLAGS_ORIGINAL, &flags)
                .bytes(CTA_PROTOINFO_TCP_FLAGS_REPLY, &flags);
            attributes.nested(CTA_PROTOINFO, Attributes::default().nested(CTA_PROTOINFO_TCP, tcp))
        })
    }
}
