//! Manages the node's conntrack table: sets its sysctls, monitors its size, and deletes the entries of previous pods.

mod owners;
mod queue;
mod sweeper;
mod sysctls;
mod watermarks;

use std::path::PathBuf;
use std::time::Instant;

use tartan_dataplane::SysctlKey;

pub(crate) use sweeper::Sweeper;
pub(crate) use sysctls::ConntrackSysctls;
use tartan_model::Code;

use crate::kernel::{Needs, NodeKernel};
use crate::monitor::{Conditions, Context, Monitored, Samples};
use crate::poll::PollSet;
use crate::state::NodeState;

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Usage {
    pub(crate) entries: u32,
    /// Maximum number of conntrack entries. 0 if there is no limit, or no conntrack.
    pub(crate) limit: u32,
}

pub(crate) struct Conntrack {
    pub(crate) sysctls: ConntrackSysctls,
    pub(crate) sweeper: Sweeper,
    /// The table's size as of the last query or health check.
    pub(crate) usage: Usage,
}

impl Conntrack {
    /// The file `watermarks` records which stale entries were deleted. Like the entries, it must last until a reboot.
    ///
    /// # Errors
    /// Fails if an eventfd cannot be created.
    pub(crate) fn new(watermarks: Option<PathBuf>, now: Instant) -> anyhow::Result<Conntrack> {
        Ok(Conntrack {
            sysctls: ConntrackSysctls::default(),
            sweeper: Sweeper::new(watermarks, now)?,
            usage: Usage::default(),
        })
    }

    pub(crate) fn register<'a>(&'a self, polls: &mut PollSet<'a>) {
        self.sweeper.register(polls);
    }

    /// Reads the table's size and schedules a check of the sysctls, if a query needs them.
    pub(crate) fn refresh(&mut self, needs: Needs, kernel: &impl NodeKernel) {
        if needs.kernel || needs.denials {
            self.sysctls.check_soon();
        }
        if needs.kernel || needs.firewall {
            let read = |key| kernel.sysctl_value(&key).unwrap_or(0);
            self.usage =
                Usage { entries: read(SysctlKey::ConntrackCount), limit: read(SysctlKey::ConntrackMax) };
        }
    }

    /// Updates the sysctls and schedules the deletion of stale entries. Call this after the cluster's state changes.
    pub(crate) fn settle(&mut self, state: &mut NodeState, kernel: &mut impl NodeKernel, now: Instant) {
        if state.world().local.in_sync() {
            self.sysctls.settle(kernel, state.world(), now);
        }
        self.sweeper.settle(state, kernel, self.sysctls.timed_since_us(), now);
    }
}

impl Usage {
    /// Returns a message if the table is almost full.
    pub(crate) fn shortage(self) -> Option<String> {
        const FULL_PERCENT: u64 = 90;
        let Usage { entries, limit } = self;
        (limit > 0 && u64::from(entries) * 100 >= u64::from(limit) * FULL_PERCENT).then(|| {
            format!(
                "the conntrack table has at least {FULL_PERCENT}% of its {limit} entries, and the kernel drops new \
                 connections when it is full; raise the sysctl net.netfilter.nf_conntrack_max"
            )
        })
    }
}

impl Monitored for Conntrack {
    fn conditions(&self, _: &Context<'_>, out: &mut Conditions) {
        out.add_each(Code::ConntrackTableFull, self.usage.shortage());
    }

    fn metrics(&self, _: &Context<'_>, out: &mut Samples) {
        let Usage { entries, limit } = self.usage;
        out.gauge("conntrack_entries", "Entries in the node's conntrack table", &[], entries);
        out.gauge(
            "conntrack_capacity",
            "Maximum number of conntrack entries, or 0 if there is none",
            &[],
            limit,
        );
    }
}
