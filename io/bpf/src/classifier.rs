//! Attaches programs to links as direct-action classifiers (tc-bpf(8)).

use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use libbpf_rs::{Object, Program, TC_EGRESS, TC_INGRESS, TcHook, TcHookBuilder};

use crate::{BpfError, log_libbpf, to};

/// The direction of the packets that a classifier sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    /// Packets that the node receives on the link.
    Ingress,
    /// Packets that the node sends on the link. This needs the qdisc `clsact`.
    Egress,
}

/// The position of a classifier on a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Slot {
    /// The link's index.
    pub link: u32,
    pub hook: Hook,
    /// Classifiers with lower priorities run first.
    pub priority: u16,
    /// Distinguishes classifiers of one priority.
    pub handle: u32,
}

impl Slot {
    /// Returns the slot of a pod's guard (anti-spoofing program), which runs before all other classifiers of the link.
    pub const fn of_guard(link: u32) -> Slot {
        Slot { link, hook: Hook::Ingress, priority: 1, handle: 1 }
    }

    /// Removes the classifier in this slot, if there is one.
    ///
    /// # Errors
    /// Fails if the kernel refuses.
    pub fn clear(self) -> Result<(), BpfError> {
        log_libbpf();
        // libbpf-rs requires a file descriptor to query or remove a classifier, but it need not refer to a program.
        let no_program = to("open /dev/null", File::open("/dev/null").map_err(libbpf_rs::Error::from))?;
        let mut hook = self.tc_hook(no_program.as_fd());
        if hook.query().is_ok() { to("detach a BPF program", hook.detach()) } else { Ok(()) }
    }

    fn tc_hook(self, program: BorrowedFd<'_>) -> TcHook {
        let mut builder = TcHookBuilder::new(program);
        builder
            .ifindex(self.link.cast_signed())
            .replace(true)
            .handle(self.handle)
            .priority(self.priority.into());
        builder.hook(match self.hook {
            Hook::Ingress => TC_INGRESS,
            Hook::Egress => TC_EGRESS,
        })
    }
}

/// A loaded program that can be attached to links. It stays loaded as long as it is attached to any link.
#[derive(Debug)]
pub struct Classifier {
    program: OwnedFd,
    id: u32,
}

impl Classifier {
    pub(crate) fn of(object: &Object, name: &'static str) -> Result<Classifier, BpfError> {
        let program = object.progs().find(|program| program.name() == name).ok_or(BpfError::Missing(name))?;
        let program = program.as_fd().try_clone_to_owned().map_err(libbpf_rs::Error::from);
        let program = to("keep the descriptor of a BPF program", program)?;
        Ok(Classifier {
            id: to("read the id of a BPF program", Program::id_from_fd(program.as_fd()))?,
            program,
        })
    }

    /// Returns the kernel's ID of the program.
    pub fn id(&self) -> u32 {
        self.id
    }

    /// Attaches the program, and atomically replaces any program in the slot. The link must already have the required qdisc.
    ///
    /// # Errors
    /// Fails if the kernel refuses, for example because the link no longer exists.
    pub fn attach(&self, slot: Slot) -> Result<(), BpfError> {
        to("attach a BPF program to an interface", slot.tc_hook(self.program.as_fd()).attach()).map(drop)
    }

    /// Returns the ID of the program that is attached in `slot`, which may be a different program.
    pub(crate) fn occupant_of(&self, slot: Slot) -> Option<u32> {
        slot.tc_hook(self.program.as_fd()).query().ok()
    }
}

impl AsFd for Classifier {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.program.as_fd()
    }
}
