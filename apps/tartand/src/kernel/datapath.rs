//! Maintains the Open vSwitch kernel datapath for networks that use one.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tartan_dataplane::{DatapathSetup, ForeignLink};
use tartan_model::IfName;
use tartan_openvswitch::{Datapath, OvsError};
use tracing::{info, warn};

use crate::kernel::RETRY;
use crate::reply::error_chain;

/// Interval at which the datapath is checked. The kernel does not report flows that other programs remove.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps the datapath in the desired state. Opens no socket unless a datapath is needed, so that tests can run on a
/// simulated kernel.
#[derive(Default)]
pub(super) struct DatapathSync {
    /// The handle to the datapath, opened for the first setup, or to remove a leftover datapath. A previous agent's
    /// datapath keeps forwarding until then.
    datapath: Option<Datapath>,
    /// True if a previous agent left a datapath behind. `None` until that has been checked.
    has_leftover: Option<bool>,
    /// The setup that was last written to the kernel.
    setup: Option<DatapathSetup>,
    next_check: Option<Instant>,
    failure: Option<String>,
}

impl DatapathSync {
    /// Returns the time of the next check or retry.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.next_check
    }

    /// Checks once whether `links` contains a previous agent's datapath. If the network switched to another driver
    /// while no agent was running, the next [`DatapathSync::settle`] removes the datapath.
    pub(super) fn find_leftover(&mut self, links: &BTreeMap<IfName, ForeignLink>, now: Instant) {
        if self.has_leftover.is_none() {
            let has_leftover = links.keys().any(|link| link.as_str() == Datapath::NAME);
            self.has_leftover = Some(has_leftover);
            if has_leftover {
                self.next_check = Some(now);
            }
        }
    }

    /// Updates the datapath if the desired setup has changed or a check is due.
    pub(super) fn settle(&mut self, wanted: Option<DatapathSetup>, now: Instant) {
        let is_due = self.next_check.is_some_and(|at| now >= at);
        if wanted == self.setup && !is_due {
            return;
        }
        let failure = self.put(wanted.as_ref(), is_due).err().map(|error| error_chain(&error));
        if failure != self.failure {
            match &failure {
                Some(failure) => warn!("{failure}"),
                None => info!("the Open vSwitch datapath has recovered"),
            }
        }
        let pause = if failure.is_some() { Some(RETRY) } else { wanted.is_some().then_some(CHECK_INTERVAL) };
        // A change of the setup does not postpone the next periodic check.
        if is_due || failure.is_some() || self.next_check.is_none() || pause.is_none() {
            self.next_check = pause.map(|pause| now + pause);
        }
        (self.setup, self.failure) = (wanted, failure);
    }

    pub(super) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    fn put(&mut self, wanted: Option<&DatapathSetup>, is_due: bool) -> Result<(), OvsError> {
        if self.datapath.is_none() && (wanted.is_some() || self.has_leftover == Some(true)) {
            self.datapath = Some(Datapath::open()?);
        }
        let Some(datapath) = &mut self.datapath else { return Ok(()) };
        if is_due {
            datapath.invalidate_cached_state();
        }
        datapath.set(wanted)
    }
}
