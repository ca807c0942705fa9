//! The packet log of policies: which connections they refused, and which their rules tell of.

use std::os::fd::AsFd;
use std::time::Instant;

use tartan_dataplane::Denial;
use tartan_decide::{Denials, World, query};
use tartan_model::Code;
use tracing::info;

use crate::kernel::NodeKernel;
use crate::monitor::{Conditions, Context, Monitored, Samples};
use crate::poll::PollSet;
use crate::reply::error_chain;

/// The most lines in a second that rules may write: the log is for people.
const MOST_LINES: usize = 10;

/// The kernel's packet log, and what it told.
pub(crate) struct DenialLog {
    /// None where it cannot be had, with the reason.
    log: Result<tartan_kernel::DenialLog, String>,
    /// By how long after the start.
    heard: Denials,
    start: Instant,
    /// The second after the start that lines were last written in, and how many.
    lines: (u64, usize),
}

impl DenialLog {
    /// Listens to the node's kernel.
    pub(crate) fn open(kernel: &impl NodeKernel, now: Instant) -> DenialLog {
        DenialLog { log: open(kernel), heard: Denials::default(), start: now, lines: (0, 0) }
    }

    /// Registers its descriptor, which needs no tick.
    pub(crate) fn register<'a>(&'a self, polls: &mut PollSet<'a>) {
        if let Ok(log) = &self.log {
            polls.wake_on(log.as_fd());
        }
    }

    /// Takes in what was refused since the last time, and writes down what rules tell of. Never waits. Returns the denied packets.
    pub(crate) fn poll(&mut self, world: &World, now: Instant) -> Vec<Denial> {
        let mut denied = Vec::new();
        let Ok(log) = &mut self.log else { return denied };
        let moment = now.duration_since(self.start);
        let (second, before) = self.lines;
        let mut written = if moment.as_secs() == second { before } else { 0 };
        let (mut logged, mut for_peers): (Vec<Denial>, Vec<String>) = Default::default();
        log.drain(|packet| {
            if !packet.is_logged {
                self.heard.record(world, &packet, moment);
                denied.push(packet);
                if written < MOST_LINES
                    && let Some(line) = query::report_logged_for_peer(world, &packet)
                {
                    written += 1;
                    for_peers.push(line);
                }
            } else if written < MOST_LINES {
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

    /// Takes in all there is, and tries again to listen where another program did before.
    pub(crate) fn refresh(&mut self, kernel: &impl NodeKernel, world: &World, now: Instant) -> Vec<Denial> {
        if self.log.is_err() {
            self.log = open(kernel);
        }
        self.poll(world, now)
    }

    /// What was refused, by how long after [`DenialLog::start`].
    pub(crate) fn heard(&self) -> &Denials {
        &self.heard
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
