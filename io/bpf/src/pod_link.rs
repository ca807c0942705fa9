//! Detaches guards from a pod's link. The guard is normally the first ingress classifier of the link (tc-bpf(8)).
//!
//! Release 0.1.0 moved its program to tcx, which the kernel runs before all classifiers (net/core/dev.c, `sch_handle_ingress`).
//! Later agents do not fill that program's maps, so they detach it once the link has another guard. Detaching waits for an RCU
//! grace period while holding the RTNL lock (kernel/bpf/tcx.c, `tcx_prog_detach`).

use std::os::fd::AsFd;

use libbpf_rs::Program;
use libbpf_rs::libbpf_sys::{BPF_TCX_EGRESS, BPF_TCX_INGRESS};

use crate::{Slot, sys};

/// The name of the guard program for pod links. Earlier releases use the same name.
pub(crate) const PROGRAM: &str = "tartan_pod";

/// Detaches the guard programs of any agent from the ingress of a pod's link. nftables rules must already protect the link.
pub fn unguard(link: u32) {
    detach_from_tcx(link);
    if let Err(error) = Slot::of_guard(link).clear() {
        tracing::warn!(
            "cannot remove the BPF guard of interface {link}, which now uses nftables anti-spoofing: {error}"
        );
    }
}

/// Detaches the guards that are attached to a link through tcx: those of release 0.1.0, and temporary ones. The link must
/// already have another guard.
pub(crate) fn detach_from_tcx(link: u32) {
    // The query fails if there is no tcx (before Linux 6.6) or the link is gone. Then there is nothing to detach.
    let attached = sys::programs_at_tcx(link, BPF_TCX_INGRESS).unwrap_or_default();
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

/// Returns true if a link of the calling thread's network namespace has a tcx program that is not a guard.
pub fn has_foreign_tcx_program(link: u32) -> bool {
    let attached =
        [BPF_TCX_INGRESS, BPF_TCX_EGRESS].map(|hook| sys::programs_at_tcx(link, hook).unwrap_or_default());
    let is_guard =
        |id: u32| Program::fd_from_id(id).is_ok_and(|program| sys::has_name(program.as_fd(), PROGRAM));
    !attached.into_iter().flatten().all(is_guard)
}
