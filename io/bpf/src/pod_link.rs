//! Where a program guards a pod's link: the first classifier at its ingress (tc-bpf(8)).
//!
//! Release 0.1.0 moved its program from there to tcx, which the kernel runs before all classifiers (net/core/dev.c,
//! `sch_handle_ingress`). Later agents do not fill the maps of that program, so it is detached once the link has another
//! guard. This waits for an RCU grace period under the lock of all links (kernel/bpf/tcx.c, `tcx_prog_detach`).

use std::os::fd::AsFd;

use libbpf_rs::Program;

use crate::{Slot, sys};

/// The name of the program, also in earlier releases.
pub(crate) const PROGRAM: &str = "tartan_pod";

/// Detaches the programs of any agent from the ingress of a pod's link, which nftables must guard by then.
pub fn unguard(link: u32) {
    detach_from_tcx(link);
    if let Err(error) = Slot::of_guard(link).clear() {
        tracing::warn!(
            "cannot remove the BPF guard of interface {link}, which now uses nftables anti-spoofing: {error}"
        );
    }
}

/// Detaches the guards at tcx of a link: those of release 0.1.0, and temporary ones. Another guard must be there before.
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
