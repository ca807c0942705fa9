//! Where a program guards a pod's link: the first classifier at its ingress (tc-bpf(8)).
//!
//! Release 0.1.0 moved its program from there to tcx, which the kernel runs before all classifiers (net/core/dev.c,
//! `sch_handle_ingress`). Later agents do not fill the maps of that program, so it is detached once the link has another
//! guard. This waits for an RCU grace period under the lock of all links (kernel/bpf/tcx.c, `tcx_prog_detach`).

use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd};

use libbpf_rs::{Program, TC_INGRESS, TcHook, TcHookBuilder};

use crate::{log_libbpf, sys};

/// The name of the program, also in earlier releases.
pub(crate) const PROGRAM: &str = "tartan_pod";
/// Handle and priority of the classifier: before those of other owners.
const FIRST: u32 = 1;

/// Detaches the programs of any agent from a pod's link, which nftables must guard by then.
pub fn unguard(link: u32) {
    detach_from_tcx(link);
    log_libbpf();
    // Queries and removals need a descriptor, but not that of a program.
    let Ok(no_program) = File::open("/dev/null") else { return };
    let mut classifier = classifier(no_program.as_fd(), link);
    if classifier.query().is_ok()
        && let Err(error) = classifier.detach()
    {
        tracing::warn!(
            "cannot detach the BPF program from interface {link}, which now uses nftables anti-spoofing: {error}"
        );
    }
}

/// Describes the first classifier of a link. Attaching it replaces the one that is there.
pub(crate) fn classifier(program: BorrowedFd<'_>, link: u32) -> TcHook {
    let mut builder = TcHookBuilder::new(program);
    builder.ifindex(link.cast_signed()).replace(true).handle(FIRST).priority(FIRST);
    builder.hook(TC_INGRESS)
}

/// Detaches the programs that agents of release 0.1.0 left at tcx of a link. Another guard must be there before.
pub(crate) fn detach_from_tcx(link: u32) {
    // Without tcx (before Linux 6.6) and without the link there is nothing to detach.
    let attached = sys::programs_at_tcx(link).unwrap_or_default();
    for program in attached.into_iter().filter_map(|id| Program::fd_from_id(id).ok()) {
        if sys::has_name(program.as_fd(), PROGRAM)
            && let Err(error) = sys::detach_from_tcx(program.as_fd(), link)
        {
            tracing::warn!(
                "cannot detach a previous agent's BPF program (tcx) from interface {link}: {error}"
            );
        }
    }
}
