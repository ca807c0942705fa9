//! IPsec between nodes: XFRM states and policies that bear our reqid (linux/xfrm.h).
//!
//! What the kernel tells of a state contains its key. Only the fixed part in front of the key is read here.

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

use crate::apply::Answer;
use crate::events::Listener;
use crate::{Kernel, KernelError, KernelEvents, Refused, Request, Rtnl, netns, sys};

const CREATE: u16 = NLM_F_CREATE | NLM_F_EXCL;
/// The SPI of the state that is only made to see whether the kernel takes it.
const TRIAL_SPI: u32 = XFRM_REQID;

/// Keeps our states and policies in a network namespace.
#[derive(Debug)]
pub(crate) struct Xfrm {
    requests: Rtnl,
    listener: Listener,
    /// Why there is no state from one node to another. Without one a policy would drop all packets between them.
    refused: BTreeMap<(IpAddr, IpAddr), StepError>,
    /// States were made since the last grace period.
    has_new_states: bool,
}

impl Kernel {
    /// Tries whether this kernel can encrypt packets between nodes by IPsec, on an underlay of a family. That loads its
    /// modules.
    ///
    /// # Errors
    /// [`StepError::NoEsp`] says what it lacks.
    pub fn check_esp(&mut self, family: Family) -> Result<(), StepError> {
        self.open_xfrm()?.try_esp(family)
    }

    /// Takes a step on a state or a policy.
    pub(crate) fn apply_xfrm(&mut self, step: &Step) -> Answer {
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
    /// Opens the IPsec of the calling thread's network namespace, which loads the kernel's module for it.
    pub(crate) fn open() -> Result<Xfrm, KernelError> {
        // Listening begins first, so that nothing is missed.
        let listener = Listener::open_on(NETLINK_XFRM, &[XFRMNLGRP_SA, XFRMNLGRP_POLICY])?;
        let requests = Rtnl::open_xfrm()?;
        Ok(Xfrm { requests, listener, refused: BTreeMap::new(), has_new_states: false })
    }

    /// The same if the module is loaded. If it is not, there is nothing of ours.
    pub(crate) fn open_if_loaded() -> Option<Xfrm> {
        // The kernel has a socket of its own for each netlink protocol that it knows.
        let sockets = fs::read_to_string("/proc/thread-self/net/netlink").unwrap_or_default();
        let protocol = NETLINK_XFRM.to_string();
        if !sockets.lines().any(|line| line.split_whitespace().nth(1) == Some(protocol.as_str())) {
            return None;
        }
        let opened = Xfrm::open();
        opened.inspect_err(|error| tracing::debug!("cannot read the kernel's IPsec: {error}")).ok()
    }

    /// Our states and policies. What was told before is forgotten.
    pub(crate) fn read(&mut self) -> Result<Vec<Row>, KernelError> {
        self.listener.drain(|_| ());
        self.refused.clear();
        let states = XfrmMessage::GetDumpSa(state::GetDumpMessage::default());
        let policies = XfrmMessage::GetPolicy(policy::DelGetMessage::default());
        let row = |notice| if let Notice::Is(row) = notice { Some(row) } else { None };
        let mut rows = Vec::new();
        for table in [states, policies] {
            let dump = self.requests.dump_xfrm(table)?;
            rows.extend(dump.messages().filter_map(|message| message::notice(&message)).filter_map(row));
        }
        Ok(rows)
    }

    /// Adds what the kernel told since the last time. It does not tell what a flush has removed.
    pub(crate) fn hear(&mut self, events: &mut KernelEvents) {
        let whole = self.listener.drain(|message| match message.kind {
            XFRM_MSG_FLUSHSA | XFRM_MSG_FLUSHPOLICY => events.lost = true,
            _ => events.rows.extend(message::notice(&message)),
        });
        events.lost |= !whole;
    }

    /// Takes a step on a state or a policy.
    pub(crate) fn apply(&mut self, step: &Step) -> Answer {
        match step {
            Step::Create { row: Row::Xfrm(row) } => self.create(row),
            Step::Change { from: Row::Xfrm(from), to: Row::Xfrm(to) } => {
                self.remove(from).map_err(other)?;
                self.create(to)
            }
            Step::Remove { row: Row::Xfrm(row) } => self.remove(row).map_err(other),
            _ => Ok(()),
        }
    }

    /// Tries whether the kernel can encrypt packets of a family: makes a state that nothing uses, and removes it.
    pub(crate) fn try_esp(&mut self, family: Family) -> Answer {
        let own = match family {
            Family::Ipv4 => IpAddr::V4(Ipv4Addr::LOCALHOST),
            Family::Ipv6 => IpAddr::V6(Ipv6Addr::LOCALHOST),
        };
        let key = Some(EspKey::new([0; 36]));
        let state = XfrmState { source: own, destination: own, spi: TRIAL_SPI, key };
        match self.create_state(&state) {
            Ok(()) | Err(StepError::Exists) => self.remove(&XfrmRow::State(state)).map_err(other),
            refused => refused,
        }
    }

    fn create(&mut self, row: &XfrmRow) -> Answer {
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

    fn create_policy(&mut self, policy: &XfrmPolicy) -> Answer {
        self.ask(message::new_policy(policy), CREATE).map_err(|refused| match refused.errno {
            libc::EEXIST => StepError::SameXfrmPolicy,
            _ => other(refused),
        })
    }

    fn create_state(&mut self, state: &XfrmState) -> Answer {
        let key = state.key.as_ref().ok_or_else(|| other(Refused::from_errno(libc::ENOKEY)))?;
        self.ask(message::new_state(state, key), CREATE).map_err(|refused| match refused.errno {
            libc::EEXIST => StepError::Exists,
            // No ESP for this family, no such cipher, and no implementation of it.
            libc::EPROTONOSUPPORT | libc::ENOSYS | libc::ENOENT => StepError::NoEsp { lacks: refused.text },
            _ => other(refused),
        })
    }

    /// Removes a state or a policy. What is gone already counts as removed.
    pub(crate) fn remove(&mut self, row: &XfrmRow) -> Result<(), Refused> {
        let answer = match row {
            XfrmRow::State(state) => {
                // A packet that found the old state before there was a new one is still encrypted by it.
                if mem::take(&mut self.has_new_states) {
                    sys::wait_rcu_grace_period();
                }
                self.ask(message::delete_state(state), 0)
            }
            XfrmRow::Policy(policy) if self.is_ours(policy) => self.ask(message::delete_policy(policy), 0),
            XfrmRow::Policy(_) => Ok(()),
        };
        answer.or_else(|refused| match refused.errno {
            libc::ENOENT | libc::ESRCH => Ok(()),
            _ => Err(refused),
        })
    }

    /// Another program may have put its own in the place of ours, and policies are removed by their selector.
    fn is_ours(&mut self, policy: &XfrmPolicy) -> bool {
        let mut is_ours = false;
        self.requests.exchange(vec![Request::xfrm(message::get_policy(policy), 0)], |_, reply| {
            is_ours |= matches!(message::notice(&reply), Some(Notice::Is(_)));
        });
        is_ours
    }

    fn ask(&mut self, message: XfrmMessage, flags: u16) -> Result<(), Refused> {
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
        KernelError::Socket(source) => format!("no netlink socket for it: {source}"),
        error => error.to_string(),
    };
    StepError::NoEsp { lacks }
}

fn other(refused: Refused) -> StepError {
    StepError::Kernel { errno: refused.errno, text: refused.text }
}
