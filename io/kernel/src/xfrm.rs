//! IPsec between nodes: manages the XFRM states and policies that carry Tartan's reqid (linux/xfrm.h).
//!
//! The kernel's messages about a state include its key. This module parses only the fixed-size part before the key.

mod message;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd, BorrowedFd};
use std::{fs, mem};

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_xfrm::{
    XFRM_MSG_FLUSHPOLICY, XFRM_MSG_FLUSHSA, XFRMNLGRP_POLICY, XFRMNLGRP_SA, XfrmMessage, policy, state,
};
use netlink_sys::protocols::NETLINK_XFRM;
use tartan_dataplane::{EspKey, Notice, Row, Step, StepError, XFRM_REQID, XfrmPolicy, XfrmRow, XfrmState};
use tartan_model::Family;

use crate::apply::StepResult;
use crate::events::Listener;
use crate::{Kernel, KernelError, KernelEvents, Refused, Request, Rtnl, netns, sys};

const CREATE: u16 = NLM_F_CREATE | NLM_F_EXCL;
/// The SPI of the temporary state that tests whether the kernel supports ESP.
const PROBE_SPI: u32 = XFRM_REQID;

/// Manages Tartan's XFRM states and policies in one network namespace.
#[derive(Debug)]
pub(crate) struct Xfrm {
    requests: Rtnl,
    listener: Listener,
    /// The error from the last failed attempt to create a state, by source and destination. No policy is created for
    /// such a pair, because a policy without a state would drop all its packets.
    refused: BTreeMap<(IpAddr, IpAddr), StepError>,
    /// True if states were created since the last wait for an RCU grace period.
    has_new_states: bool,
}

impl Kernel {
    /// Checks whether the kernel supports ESP on an underlay of this address family. This loads the required modules.
    ///
    /// # Errors
    /// Returns [`StepError::NoEsp`], which names the missing feature.
    pub fn check_esp(&mut self, family: Family) -> Result<(), StepError> {
        self.open_xfrm()?.try_esp(family)
    }

    /// Applies a step on an XFRM state or policy, opening the XFRM sockets first if necessary.
    pub(crate) fn apply_xfrm(&mut self, step: &Step) -> StepResult {
        self.open_xfrm()?.apply(step)
    }

    fn open_xfrm(&mut self) -> Result<&mut Xfrm, StepError> {
        let xfrm = match (self.xfrm.take(), &self.netns) {
            (Some(xfrm), _) => Ok(xfrm),
            (None, None) => Xfrm::open(),
            (None, Some(netns)) => {
                netns::run_in(netns.as_fd(), Xfrm::open).unwrap_or_else(|error| Err(error.into()))
            }
        };
        Ok(self.xfrm.insert(xfrm.map_err(no_xfrm)?))
    }
}

impl Xfrm {
    /// Opens the XFRM sockets in the calling thread's network namespace, which loads the kernel's XFRM module.
    pub(crate) fn open() -> Result<Xfrm, KernelError> {
        // Subscribe to notifications first, so that no change is missed.
        let listener = Listener::open_on(NETLINK_XFRM, &[XFRMNLGRP_SA, XFRMNLGRP_POLICY])?;
        let requests = Rtnl::open_xfrm()?;
        Ok(Xfrm { requests, listener, refused: BTreeMap::new(), has_new_states: false })
    }

    /// Opens the XFRM sockets only if the kernel module is already loaded. Without the module, no states or policies
    /// can exist.
    pub(crate) fn open_if_loaded() -> Option<Xfrm> {
        // The kernel has a socket of its own for each registered netlink protocol.
        let sockets = fs::read_to_string("/proc/thread-self/net/netlink").unwrap_or_default();
        let protocol = NETLINK_XFRM.to_string();
        if !sockets.lines().any(|line| line.split_whitespace().nth(1) == Some(protocol.as_str())) {
            return None;
        }
        let opened = Xfrm::open();
        opened.inspect_err(|error| tracing::debug!("cannot read the kernel's IPsec state: {error}")).ok()
    }

    /// Reads Tartan's states and policies. Pending notifications are discarded.
    pub(crate) fn read(&mut self) -> Result<Vec<Row>, KernelError> {
        self.listener.drain(|_| ());
        self.refused.clear();
        let states = XfrmMessage::GetDumpSa(state::GetDumpMessage::default());
        let policies = XfrmMessage::GetPolicy(policy::DelGetMessage::default());
        let row = |notice| if let Notice::Present(row) = notice { Some(row) } else { None };
        let mut rows = Vec::new();
        for table in [states, policies] {
            let dump = self.requests.dump_xfrm(table)?;
            rows.extend(dump.messages().filter_map(|message| message::notice(&message)).filter_map(row));
        }
        Ok(rows)
    }

    /// Adds the notifications since the last call to `events`. A flush does not list the objects that it removed, so it
    /// counts as lost notifications.
    /// Returns true if anything has changed, whoever owns it.
    pub(crate) fn receive_events(&mut self, events: &mut KernelEvents) -> bool {
        let mut has_changed = false;
        let is_complete = self.listener.drain(|message| {
            has_changed = true;
            match message.kind {
                XFRM_MSG_FLUSHSA | XFRM_MSG_FLUSHPOLICY => events.lost = true,
                _ => events.rows.extend(message::notice(&message)),
            }
        });
        events.lost |= !is_complete;
        has_changed || !is_complete
    }

    /// Applies a step on a state or a policy.
    pub(crate) fn apply(&mut self, step: &Step) -> StepResult {
        match step {
            Step::Create { row: Row::Xfrm(row) } => self.create(row),
            Step::Change { from: Row::Xfrm(from), to: Row::Xfrm(to) } => {
                self.remove(from).map_err(kernel_error)?;
                self.create(to)
            }
            Step::Remove { row: Row::Xfrm(row) } => self.remove(row).map_err(kernel_error),
            _ => Ok(()),
        }
    }

    /// Tests ESP support for an address family by creating and removing an unused state.
    pub(crate) fn try_esp(&mut self, family: Family) -> StepResult {
        let loopback = match family {
            Family::Ipv4 => IpAddr::V4(Ipv4Addr::LOCALHOST),
            Family::Ipv6 => IpAddr::V6(Ipv6Addr::LOCALHOST),
        };
        let key = Some(EspKey::new([0; 36]));
        let state = XfrmState { source: loopback, destination: loopback, spi: PROBE_SPI, key };
        match self.create_state(&state) {
            Ok(()) | Err(StepError::Exists) => self.remove(&XfrmRow::State(state)).map_err(kernel_error),
            refused => refused,
        }
    }

    fn create(&mut self, row: &XfrmRow) -> StepResult {
        match row {
            XfrmRow::State(state) => {
                let answer = self.create_state(state);
                match &answer {
                    Ok(()) => {
                        self.has_new_states = true;
                        self.refused.remove(&row.ends());
                    }
                    Err(StepError::Exists) => {}
                    Err(error) => {
                        self.refused.insert(row.ends(), error.clone());
                    }
                }
                answer
            }
            XfrmRow::Policy(policy) => match self.refused.get(&row.ends()) {
                Some(error) => Err(error.clone()),
                None => self.create_policy(policy),
            },
        }
    }

    fn create_policy(&mut self, policy: &XfrmPolicy) -> StepResult {
        self.request(message::new_policy(policy), CREATE).map_err(|refused| match refused.errno {
            libc::EEXIST => StepError::SameXfrmPolicy,
            _ => kernel_error(refused),
        })
    }

    fn create_state(&mut self, state: &XfrmState) -> StepResult {
        let key = state.key.as_ref().ok_or_else(|| kernel_error(Refused::from_errno(libc::ENOKEY)))?;
        self.request(message::new_state(state, key), CREATE).map_err(|refused| match refused.errno {
            libc::EEXIST => StepError::Exists,
            // These mean, in order: no ESP for this family, unknown cipher, and no implementation of the cipher.
            libc::EPROTONOSUPPORT | libc::ENOSYS | libc::ENOENT => StepError::NoEsp { lacks: refused.text },
            _ => kernel_error(refused),
        })
    }

    /// Removes a state or a policy. One that is already gone counts as removed.
    pub(crate) fn remove(&mut self, row: &XfrmRow) -> Result<(), Refused> {
        let answer = match row {
            XfrmRow::State(state) => {
                // Packets in flight may have looked up the old state before its replacement existed, so let them
                // finish.
                if mem::take(&mut self.has_new_states) {
                    sys::wait_rcu_grace_period();
                }
                self.request(message::delete_state(state), 0)
            }
            XfrmRow::Policy(policy) if self.is_ours(policy) => {
                self.request(message::delete_policy(policy), 0)
            }
            XfrmRow::Policy(_) => Ok(()),
        };
        answer.or_else(|refused| match refused.errno {
            libc::ENOENT | libc::ESRCH => Ok(()),
            _ => Err(refused),
        })
    }

    /// Returns true if the policy with this selector belongs to Tartan. Policies are deleted by selector, and another
    /// program may have replaced Tartan's policy with its own.
    fn is_ours(&mut self, policy: &XfrmPolicy) -> bool {
        let mut is_ours = false;
        self.requests.exchange(vec![Request::xfrm(message::get_policy(policy), 0)], |_, reply| {
            is_ours |= matches!(message::notice(&reply), Some(Notice::Present(_)));
        });
        is_ours
    }

    fn request(&mut self, message: XfrmMessage, flags: u16) -> Result<(), Refused> {
        self.requests.request(vec![Request::xfrm(message, flags)]).pop().unwrap_or(Ok(()))
    }
}

impl AsFd for Xfrm {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.listener.as_fd()
    }
}

fn no_xfrm(error: KernelError) -> StepError {
    let lacks = match error {
        KernelError::Socket(source) => format!("cannot open an XFRM netlink socket: {source}"),
        error => error.to_string(),
    };
    StepError::NoEsp { lacks }
}

fn kernel_error(refused: Refused) -> StepError {
    StepError::Kernel { errno: refused.errno, text: refused.text }
}
