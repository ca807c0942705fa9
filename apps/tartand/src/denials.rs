//! Reads the kernel's log of policy packets: the denied packets, and those that match a `Log` rule.

use std::os::fd::AsFd;
use std::time::Instant;

use tartan_dataplane::Denial;
use tartan_decide::{Denials, World, query};
use tartan_model::Code;
use tracing::info;

use crate::kernel::NodeKernel;
use crate::monitor::{Conditions, Context, Monitored, Samples};
use crate::poll::{PollSet, Wakeup};
use crate::reply::error_chain;

/// Maximum number of lines per second that `Log` rules may write, so that the agent's log stays readable.
const MAX_LINES_PER_SECOND: usize = 10;

/// The reader of the kernel's packet log, and the denials that it has received.
pub(crate) struct DenialLog {
    /// The open packet log, or the reason why it could not be opened.
    log: Result<tartan_kernel::DenialLog, String>,
    /// The recorded denials. Their times are relative to `start`.
    denials: Denials,
    start: Instant,
    /// Rate limit state: the second (since `start`) in which lines were last written, and the number of those lines.
    lines: (u64, usize),
}

impl DenialLog {
    /// Opens the kernel's packet log. If that fails, the reason is kept for [`DenialLog::failure`].
    pub(crate) fn open(kernel: &impl NodeKernel, now: Instant) -> DenialLog {
        DenialLog { log: open(kernel), denials: Denials::default(), start: now, lines: (0, 0) }
    }

    /// Registers the log's descriptor. Reading it does not require a full iteration of the event loop.
    pub(crate) fn register<'a>(&'a self, polls: &mut PollSet<'a>) {
        if let Ok(log) = &self.log {
            polls.wake_on(log.as_fd());
        }
    }

    pub(crate) fn has_work(&self, wakeup: &Wakeup) -> bool {
        self.log.as_ref().is_ok_and(|log| wakeup.is_readable(log.as_fd()))
    }

    /// Reads the pending packets without blocking, and logs those that match a `Log` rule. Returns the denied packets.
    pub(crate) fn poll(&mut self, world: &World, now: Instant) -> Vec<Denial> {
        let mut denied = Vec::new();
        let Ok(log) = &mut self.log else { return denied };
        let moment = now.duration_since(self.start);
        let (second, before) = self.lines;
        let mut written = if moment.as_secs() == second { before } else { 0 };
        let (mut logged, mut for_peers): (Vec<Denial>, Vec<String>) = Default::default();
        log.drain(|packet| {
            if !packet.is_logged {
                self.denials.record(world, &packet, moment);
                denied.push(packet);
                if written < MAX_LINES_PER_SECOND
                    && let Some(line) = query::report_logged_for_peer(world, &packet)
                {
                    written += 1;
                    for_peers.push(line);
                }
            } else if written < MAX_LINES_PER_SECOND {
                written += 1;
                logged.push(packet);
            }
        });
        self.lines = (moment.as_secs(), written);
        query::report_logged(world, &logged)
            .iter()
            .chain(&for_peers)
            .for_each(|line| info!("policy log: {line}"));
        denied
    }

    /// Reads the pending packets. If the log is not open, first retries, as another program may have released it.
    pub(crate) fn refresh(&mut self, kernel: &impl NodeKernel, world: &World, now: Instant) -> Vec<Denial> {
        if self.log.is_err() {
            self.log = open(kernel);
        }
        self.poll(world, now)
    }

    /// Returns the recorded denials. Their times are relative to [`DenialLog::start`].
    pub(crate) fn denials(&self) -> &Denials {
        &self.denials
    }

    /// Returns why the log cannot be read.
    pub(crate) fn failure(&self) -> Option<&str> {
        self.log.as_ref().err().map(String::as_str)
    }

    pub(crate) fn start(&self) -> Instant {
        self.start
    }
}

fn open(kernel: &impl NodeKernel) -> Result<tartan_kernel::DenialLog, String> {
    kernel.denial_log().map_err(|error| error_chain(&error))
}

impl Monitored for DenialLog {
    fn conditions(&self, cx: &Context<'_>, out: &mut Conditions) {
        if let Some(reason) = self.failure()
            && cx.has_policy()
        {
            let message = format!(
                "`tartan denied` cannot show denied packets: {reason}; stop any other process that reads this log, \
                 then run the command again"
            );
            out.add(Code::DenialLogUnavailable, message);
        }
    }

    fn metrics(&self, _: &Context<'_>, out: &mut Samples) {
        let lost = self.log.as_ref().map_or(0, tartan_kernel::DenialLog::lost);
        out.counter("policy_log_lost", "Overflows of the policy packet log", &[], lost);
    }
}
