//! The node's conntrack table: its settings, how full it is, and the entries that previous owners of addresses have left.

mod owners;
mod queue;
mod sweeper;
mod switches;
mod watermarks;

use std::path::PathBuf;
use std::time::Instant;

use tartan_dataplane::SysctlKey;

pub(crate) use sweeper::Sweeper;
pub(crate) use switches::Switches;
use tartan_model::Code;

use crate::kernel::{Needs, NodeKernel};
use crate::monitor::{Conditions, Context, Monitored, Samples};
use crate::poll::PollSet;
use crate::state::NodeState;

/// The size of the conntrack table.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Usage {
    pub(crate) entries: u32,
    /// 0 if there is no limit, or no conntrack.
    pub(crate) limit: u32,
}

pub(crate) struct Conntrack {
    pub(crate) switches: Switches,
    pub(crate) sweeper: Sweeper,
    /// As of the last query or health check.
    pub(crate) usage: Usage,
}

impl Conntrack {
    /// `watermarks` is a file that lasts until the host restarts, as conntrack's entries do.
    ///
    /// # Errors
    /// Fails if no descriptor can be opened.
    pub(crate) fn new(watermarks: Option<PathBuf>, now: Instant) -> anyhow::Result<Conntrack> {
        Ok(Conntrack {
            switches: Switches::default(),
            sweeper: Sweeper::new(watermarks, now)?,
            usage: Usage::default(),
        })
    }

    pub(crate) fn register<'a>(&'a self, polls: &mut PollSet<'a>) {
        self.sweeper.register(polls);
    }

    /// Reads what a query needs.
    pub(crate) fn refresh(&mut self, needs: Needs, kernel: &impl NodeKernel) {
        if needs.kernel || needs.denials {
            self.switches.check_soon();
        }
        if needs.kernel || needs.firewall {
            let read = |key| kernel.sysctl_value(&key).unwrap_or(0);
            self.usage =
                Usage { entries: read(SysctlKey::ConntrackCount), limit: read(SysctlKey::ConntrackMax) };
        }
    }

    /// Follows the World. Call this after each of its changes.
    pub(crate) fn settle(&mut self, state: &mut NodeState, kernel: &mut impl NodeKernel, now: Instant) {
        if state.world().local.in_sync() {
            self.switches.settle(kernel, state.world(), now);
        }
        self.sweeper.settle(state, kernel, self.switches.timed_since_us(), now);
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
